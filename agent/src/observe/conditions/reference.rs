//! Renders the table of codes as text for `onemac explain` and docs/reference/conditions.md.

use super::codes::{Code, SECTIONS};
use crate::util::names::wrap_words;

const WIDTH: usize = 80;

/// Lists every code with its title.
pub fn list() -> String {
    let width = Code::all().map(|code| code.id.len()).max().unwrap_or(0);

    let mut sections = Vec::new();
    for (heading, codes) in SECTIONS {
        let rows: String = codes
            .iter()
            .map(|code| format!("  {:width$}  {}\n", code.id, code.title))
            .collect();
        sections.push(format!("{heading}:\n{rows}"));
    }
    sections.join("\n")
}

/// Returns the explanation of one code.
pub fn explain(code: &Code) -> String {
    let meaning = paragraph(code.meaning, WIDTH);
    let action = paragraph(&format!("What to do: {}", code.action), WIDTH);
    format!("{}: {}\n\n{meaning}\n\n{action}\n", code.id, code.title)
}

/// Wraps a paragraph, and the items of the list that follows it.
fn paragraph(text: &str, width: usize) -> String {
    let (prose, list) = text.split_once('\n').unwrap_or((text, ""));
    let mut wrapped = wrap_words(prose.split(' '), width, 0).join("\n");
    if !list.is_empty() {
        wrapped.push('\n');
    }

    for item in list.lines() {
        wrapped.push('\n');
        wrapped += &wrap_words(item.split(' '), width - 2, 0).join("\n  ");
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const INTRODUCTION: &str = "# Warning codes

<!-- Generated from agent/src/observe/conditions/codes/. To update: ONEMAC_WRITE_DOCS=1 cargo test --workspace --lib conditions -->

Every warning has a stable code. `onemac status` shows it in square brackets, and `onemac status --json` has it in the `code`
field. `onemac explain CODE` prints the explanation on this page. Scripts should match on the code, because the wording of a
message can change between releases.

`kind` is an older classification, which appears in the JSON and as a label of the `onemac_faults` metric. It keeps
working, but use the code in new scripts. A warning that explains why the local host is not serving has the kind
`holds back` instead of the one that is listed here.
";

    fn page() -> String {
        let paragraph = |text: &str| paragraph(text, 120);
        let mut page = INTRODUCTION.to_owned();
        for (heading, codes) in SECTIONS {
            page += &format!("\n## {heading}\n\n| Code | Summary | `kind` |\n|---|---|---|\n");
            for Code {
                id, title, kinds, ..
            } in *codes
            {
                let kinds: Vec<String> = kinds.iter().map(|kind| format!("`{kind}`")).collect();
                page += &format!("| [`{id}`](#{id}) | {title} | {} |\n", kinds.join(", "));
            }
            for Code {
                id,
                meaning,
                action,
                ..
            } in *codes
            {
                let action = format!("**What to do:** {action}");
                page += &format!(
                    "\n### {id}\n\n{}\n\n{}\n",
                    paragraph(meaning),
                    paragraph(&action)
                );
            }
        }
        page
    }

    #[test]
    fn reference_page_is_current() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/conditions.md");
        if std::env::var_os("ONEMAC_WRITE_DOCS").is_some() {
            std::fs::write(&file, page()).unwrap();
        }
        let stored = std::fs::read_to_string(&file).unwrap();
        assert!(
            stored == page(),
            "{} is out of date: run this test with ONEMAC_WRITE_DOCS=1",
            file.display()
        );
    }
}
