//! Reads certificates and keys. Configured files are read for every attempt, so a renewal needs no
//! reload.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;
use openssl::pkey::{PKey, Private};
use openssl::x509::X509;

use super::errors::reason;
use crate::failure::io_text;

/// Size limit for a PEM file. For comparison, Debian's entire CA bundle is 220 KiB.
const FILE_MAX_KIB: u64 = 1024;

/// Reads the certificates from a PEM file, which must contain at least one.
pub(super) fn certificates(file: &Path) -> Result<Vec<X509>, String> {
    let fail = |why: String| format!("cannot read the certificates in {}: {why}", file.display());

    let pem = read(file).map_err(fail)?;
    let certificates = X509::stack_from_pem(&pem).map_err(|error| fail(reason(&error)))?;
    if certificates.is_empty() {
        return Err(fail("the file contains no PEM certificate".to_owned()));
    }
    Ok(certificates)
}

/// Reads an unencrypted private key from a PEM file.
pub(super) fn private_key(file: &Path) -> Result<PKey<Private>, String> {
    let fail = |why: String| format!("cannot read the private key in {}: {why}", file.display());
    let pem = read(file).map_err(fail)?;

    let mut is_encrypted = false;
    // Without a callback, OpenSSL would prompt for the passphrase on the terminal.
    let key = PKey::private_key_from_pem_callback(&pem, |_| {
        is_encrypted = true;
        Ok(0)
    });

    key.map_err(|_| {
        let why = if is_encrypted {
            "it is encrypted; remove the passphrase with `openssl pkey`"
        } else {
            "the file contains no PEM private key; set `client_key` to the key file"
        };
        fail(why.to_owned())
    })
}

/// Reads the system's CA certificates as DER. The paths compiled into OpenSSL are not used, because
/// they are wrong when a statically linked binary runs on another distribution.
pub(super) fn system_roots() -> Result<Vec<Vec<u8>>, String> {
    let found = rustls_native_certs::load_native_certs();
    let roots: Vec<Vec<u8>> = found.certs.iter().map(|der| der.to_vec()).collect();

    if roots.is_empty() {
        let why = found
            .errors
            .first()
            .map(|error| format!(" ({error})"))
            .unwrap_or_default();
        return Err(format!(
            "this system has no CA certificates{why}; install ca-certificates or set `ca`"
        ));
    }
    Ok(roots)
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    // Opening a FIFO would otherwise block every check.
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(file);

    let limit = FILE_MAX_KIB * 1024;
    let mut text = Vec::new();
    let length = opened.and_then(|file| file.take(limit + 1).read_to_end(&mut text));

    match length {
        Ok(length) if length as u64 > limit => Err(format!("it is larger than {FILE_MAX_KIB} KiB")),
        Ok(_) => Ok(text),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(format!(
            "{}; the systemd unit makes file permissions apply to root too, so put a copy that \
             root owns in /etc/onemac",
            io_text(&error)
        )),
        Err(error) => Err(io_text(&error)),
    }
}
