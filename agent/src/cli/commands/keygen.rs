//! `onemac keygen`: generates the secret for a new cluster, and rotates the secret of a running
//! one.

use std::path::Path;

use crate::config::secret::{Secret, Secrets};
use crate::util::durable;
use crate::util::error::Result;

/// Generates a secret for a new cluster, and writes it to a new file or prints it.
pub fn create(file: Option<&Path>) -> Result<()> {
    let text = Secrets::from_secret(Secret::random()?).to_text();
    let Some(file) = file else {
        print!("{text}");
        return Ok(());
    };

    durable::create(file, text.as_bytes(), 0o600).map_err(|e| match e.kind() {
        std::io::ErrorKind::AlreadyExists => failed!(
            "{0} already exists and was not overwritten; to rotate a cluster's secret, run \
             `onemac keygen --add {0}`",
            file.display()
        ),
        _ => failed!("cannot write {}: {e}", file.display()),
    })
}

/// Adds a new secret to the one in the file.
pub fn add(file: &Path) -> Result<()> {
    let shown = file.display();
    let before = Secrets::load(file)?;
    let Some(after) = before.with_new_secret(Secret::random()?) else {
        return Err(failed!(
            "{shown} already contains two secrets; finish that rotation first by running `onemac \
             keygen --drop {shown}` once `onemac status` shows that all hosts use the new one"
        ));
    };
    save(&after, file)?;

    if let [new, old] = after.ids()[..] {
        println!(
            "{shown} now contains the new secret {new} and the old secret {old}.\nNext, copy it \
             to every host (mode 0600) and run `onemac reload` on each, in any order.\nWhen \
             `onemac status` shows that all running hosts use {new}, run `onemac keygen --drop \
             {shown}`."
        );
    }
    Ok(())
}

/// Removes the second secret from the file.
pub fn drop(file: &Path) -> Result<()> {
    let shown = file.display();
    let before = Secrets::load(file)?;
    let Some(after) = before.without_second() else {
        return Err(failed!(
            "{shown} contains only one secret, so there is nothing to drop; start a rotation with \
             `onemac keygen --add {shown}`"
        ));
    };
    save(&after, file)?;

    if let [new, old] = before.ids()[..] {
        println!(
            "{shown} now contains only secret {new}; the old secret {old} was removed.\nNext, \
             copy it to every host (mode 0600) and run `onemac reload` on each, in any order."
        );
    }
    Ok(())
}

fn save(secrets: &Secrets, file: &Path) -> Result<()> {
    if let Some(warning) = secrets.replace(file)? {
        eprintln!("onemac: {warning}");
    }
    Ok(())
}
