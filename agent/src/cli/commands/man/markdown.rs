//! Converts Markdown to roff. It supports only what the manual uses: headings, paragraphs, lists,
//! tables and code blocks.

use std::fmt::Write as _;

/// Converts a whole page, omitting its title. Second-level headings become sections.
pub(super) fn page(markdown: &str) -> String {
    let mut roff = String::new();
    let mut lines = markdown.lines().skip(1).peekable();
    let mut paragraph = String::new();
    while let Some(line) = lines.next() {
        let ends = line.is_empty()
            || ["#", "|", "```", "- "]
                .iter()
                .any(|begin| line.starts_with(begin));
        if ends && !paragraph.is_empty() {
            let _ = writeln!(roff, ".PP\n{}", inline(&std::mem::take(&mut paragraph)));
        }
        if line.starts_with("```") {
            let block: String = lines
                .by_ref()
                .take_while(|line| *line != "```")
                .map(|line| format!("{line}\n"))
                .collect();
            roff += &verbatim(&block);
        } else if let Some(heading) = line.strip_prefix("### ") {
            let _ = writeln!(roff, ".SS \"{}\"", inline(heading));
        } else if let Some(heading) = line.strip_prefix("## ") {
            let _ = writeln!(roff, ".SH \"{}\"", plain(heading).to_uppercase());
        } else if line.starts_with('|') {
            let mut rows = vec![line];
            while let Some(row) = lines.next_if(|line| line.starts_with('|')) {
                rows.push(row);
            }
            roff += &items(&rows);
        } else if let Some(item) = line.strip_prefix("- ") {
            let mut item = item.to_owned();
            while let Some(more) = lines.next_if(|line| line.starts_with("  ")) {
                item = format!("{item} {}", more.trim());
            }
            let _ = writeln!(roff, ".IP \\(bu 2\n{}", inline(&item));
        } else if !line.is_empty() {
            paragraph = if paragraph.is_empty() {
                line.to_owned()
            } else {
                format!("{paragraph} {line}")
            };
        }
    }
    if !paragraph.is_empty() {
        let _ = writeln!(roff, ".PP\n{}", inline(&paragraph));
    }
    roff
}

/// Converts the table whose header row starts with `header`.
pub(super) fn table(markdown: &str, header: &str) -> String {
    let rows = markdown
        .lines()
        .skip_while(|line| !line.starts_with(header));
    items(
        &rows
            .take_while(|line| line.starts_with('|'))
            .collect::<Vec<_>>(),
    )
}

/// Converts the table row that describes `file`.
pub(super) fn row(markdown: &str, file: &str) -> String {
    let begins = format!("| `{file}`");
    let found = markdown.lines().find(|line| line.starts_with(&begins));
    found
        .map(|row| items(&["| | |", "|---|---|", row]))
        .unwrap_or_default()
}

/// Formats text as a literal example block.
pub(super) fn verbatim(text: &str) -> String {
    format!(
        ".PP\n.EX\n{}.EE\n",
        text.lines()
            .map(|line| escape_begin(escape(line)) + "\n")
            .collect::<String>()
    )
}

/// Converts a table to a tagged list. The first cell of a row is the tag. The "Value" column
/// follows without a label, and the other columns are labelled with their headers.
fn items(rows: &[&str]) -> String {
    let cells = |row: &str| -> Vec<String> {
        row.trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect()
    };
    let Some((header, rows)) = rows.split_first() else {
        return String::new();
    };
    let header = cells(header);
    let mut roff = String::new();
    for row in rows.iter().skip(1) {
        let row = cells(row);
        let named: Vec<(&str, &str)> = header
            .iter()
            .map(String::as_str)
            .zip(row.iter().map(String::as_str))
            .skip(1)
            .collect();
        let value = named
            .iter()
            .filter(|(name, _)| *name == "Value" || named.len() == 1);
        let others = named
            .iter()
            .filter(|(name, _)| *name != "Value" && named.len() > 1);
        let output: Vec<String> =
            value
                .map(|(_, cell)| (*cell).to_owned())
                .chain(others.filter(|(_, cell)| !cell.is_empty()).map(
                    |(name, cell)| match *cell {
                        "required" => "Required".into(),
                        _ => format!("{name}: {cell}"),
                    },
                ))
                .filter(|cell| !cell.is_empty())
                .map(|cell| {
                    if cell.ends_with('.') {
                        cell
                    } else {
                        cell + "."
                    }
                })
                .collect();
        let _ = writeln!(
            roff,
            ".TP\n{}\n{}",
            inline(&row[0]),
            inline(&output.join(" "))
        );
    }
    roff
}

/// Strips code, emphasis and link markup.
fn plain(text: &str) -> String {
    links(text).replace("**", "").replace('`', "")
}

/// Converts inline markup: code and strong text become bold, and links are replaced by their text.
fn inline(text: &str) -> String {
    let mut roff = String::new();
    for (index, part) in text.split('`').enumerate() {
        if index % 2 == 1 {
            let _ = write!(roff, "\\fB{}\\fR", escape(part));
            continue;
        }
        for (index, part) in part.split("**").enumerate() {
            let part = escape(part);
            let _ = if index % 2 == 1 {
                write!(roff, "\\fB{part}\\fR")
            } else {
                write!(roff, "{part}")
            };
        }
    }
    escape_begin(links(&roff))
}

/// Replaces each link with its text.
fn links(text: &str) -> String {
    let mut output = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("](") {
        let Some((kept, name)) = before.rsplit_once('[') else {
            output += before;
            output += "](";
            rest = after;
            continue;
        };
        output += kept;
        output += name;
        rest = after.split_once(')').map_or("", |(_, rest)| rest);
    }
    output + rest
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-")
}

/// Escapes a leading dot or apostrophe, which roff would interpret as a request.
fn escape_begin(line: String) -> String {
    if line.starts_with(['.', '\'']) {
        format!("\\&{line}")
    } else {
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_markdown_to_roff() {
        let text = "# T\n\nA `k-v` and\n[a link](x.md#y).\n\n## `timing`\n\n- one\n  more\n\n| Key | Default | Value |\n|---|---|---|\n| `a` | `1` | some |\n\n```yaml\n.x: \\\n```\n";
        let roff = ".PP\nA \\fBk\\-v\\fR and a link.\n.SH \"TIMING\"\n.IP \\(bu 2\none more\n\
                    .TP\n\\fBa\\fR\nsome. Default: \\fB1\\fR.\n.PP\n.EX\n\\&.x: \\e\n.EE\n";
        assert_eq!(page(text), roff);
    }
}
