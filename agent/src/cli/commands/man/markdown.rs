//! Converts Markdown to roff. It supports only what the manual uses: headings, paragraphs, lists,
//! tables and code blocks.

use std::fmt::Write as _;

/// Converts a whole page, omitting its title. Second-level headings become sections.
pub(super) fn page(markdown: &str) -> String {
    let mut roff = String::new();
    let mut lines = markdown.lines().skip(1).peekable();
    let mut paragraph = String::new();

    while let Some(line) = lines.next() {
        let starts_block = ["#", "|", "```", "- "]
            .iter()
            .any(|marker| line.starts_with(marker));
        if line.is_empty() || starts_block {
            flush_paragraph(&mut paragraph, &mut roff);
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
            roff += &table_as_list(&rows);
        } else if let Some(item) = line.strip_prefix("- ") {
            let mut item = item.to_owned();
            while let Some(more) = lines.next_if(|line| line.starts_with("  ")) {
                item = format!("{item} {}", more.trim());
            }
            let _ = writeln!(roff, ".IP \\(bu 2\n{}", inline(&item));
        } else if !line.is_empty() {
            if !paragraph.is_empty() {
                paragraph.push(' ');
            }
            paragraph += line;
        }
    }

    flush_paragraph(&mut paragraph, &mut roff);
    roff
}

fn flush_paragraph(paragraph: &mut String, roff: &mut String) {
    if !paragraph.is_empty() {
        let _ = writeln!(roff, ".PP\n{}", inline(paragraph));
        paragraph.clear();
    }
}

/// Converts the table whose header row starts with `header`.
pub(super) fn table(markdown: &str, header: &str) -> String {
    let rows: Vec<&str> = markdown
        .lines()
        .skip_while(|line| !line.starts_with(header))
        .take_while(|line| line.starts_with('|'))
        .collect();
    table_as_list(&rows)
}

/// Converts the table row that describes `file`.
pub(super) fn row(markdown: &str, file: &str) -> String {
    let begins = format!("| `{file}`");
    let found = markdown.lines().find(|line| line.starts_with(&begins));
    found
        .map(|row| table_as_list(&["| | |", "|---|---|", row]))
        .unwrap_or_default()
}

/// Formats text as a literal example block.
pub(super) fn verbatim(text: &str) -> String {
    let lines: String = text
        .lines()
        .map(|line| escape_begin(escape(line)) + "\n")
        .collect();
    format!(".PP\n.EX\n{lines}.EE\n")
}

/// Converts a table to a tagged list. The first cell of a row is the tag. The "Value" column
/// follows without a label, and the other columns are labelled with their headers.
fn table_as_list(rows: &[&str]) -> String {
    let [header, _separator, rows @ ..] = rows else {
        return String::new();
    };
    let header = cells(header);

    let mut roff = String::new();
    for row in rows {
        let row = cells(row);
        let description = describe_row(&header[1..], &row[1..]);
        let _ = writeln!(roff, ".TP\n{}\n{}", inline(row[0]), inline(&description));
    }
    roff
}

fn cells(row: &str) -> Vec<&str> {
    row.trim_matches('|').split('|').map(str::trim).collect()
}

/// Turns each cell into a sentence. The value comes first.
fn describe_row(headers: &[&str], cells: &[&str]) -> String {
    let is_only_column = headers.len().min(cells.len()) == 1;
    let mut values = Vec::new();
    let mut labelled = Vec::new();
    for (&header, &cell) in headers.iter().zip(cells) {
        if cell.is_empty() {
            continue;
        }
        if header == "Value" || is_only_column {
            values.push(cell.to_owned());
        } else if cell == "required" {
            labelled.push("Required".into());
        } else {
            labelled.push(format!("{header}: {cell}"));
        }
    }

    let mut sentences = [values, labelled].concat();
    for sentence in &mut sentences {
        if !sentence.ends_with('.') {
            sentence.push('.');
        }
    }
    sentences.join(" ")
}

/// Strips code, emphasis and link markup.
fn plain(text: &str) -> String {
    links(text).replace("**", "").replace('`', "")
}

/// Converts inline markup: code and strong text become bold, and links are replaced by their text.
fn inline(text: &str) -> String {
    let mut roff = String::new();
    for (index, part) in text.split('`').enumerate() {
        let is_code = index % 2 == 1;
        if is_code {
            let _ = write!(roff, "\\fB{}\\fR", escape(part));
            continue;
        }

        for (index, part) in part.split("**").enumerate() {
            let is_strong = index % 2 == 1;
            if is_strong {
                let _ = write!(roff, "\\fB{}\\fR", escape(part));
            } else {
                roff += &escape(part);
            }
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
