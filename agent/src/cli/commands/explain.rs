//! `onemac explain`: what a warning code means, and what to do about it.

use crate::observe::conditions::{Code, reference};
use crate::util::error::Result;

pub fn explain(code: Option<&str>) -> Result<()> {
    let Some(code) = code else {
        print!("{}", reference::list());
        return Ok(());
    };

    // The status prints codes in brackets, which get copied with them.
    let id = code.trim_matches(['[', ']']).to_lowercase();
    if let Some(code) = Code::find(&id) {
        print!("{}", reference::explain(code));
        return Ok(());
    }

    let similar: Vec<&str> = Code::all()
        .map(|code| code.id)
        .filter(|known| known.contains(&id))
        .collect();
    Err(match similar.len() {
        1..=8 => usage!(
            "unknown warning code `{code}`; similar codes: {}",
            similar.join(", ")
        ),
        _ => usage!("unknown warning code `{code}`; run `onemac explain` to list all codes"),
    })
}
