//! `onemac man`: generates a man page for each command from the clap definitions, and
//! onemac.yaml(5) from the configuration reference.

mod markdown;

use std::fmt::Write as _;
use std::fs;
use std::io::{Write as _, stdout};
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_mangen::Man;

use crate::cli::{Cli, examples};
use crate::util::error::{Failure, Result};

const CONFIGURATION: &str = include_str!("../../../../../docs/reference/configuration.md");
const FILES: &str = include_str!("../../../../../docs/reference/files.md");

/// The argument of `onemac man` that selects the page about the config file.
const CONFIG_PAGE: &str = "onemac.yaml";

/// The control socket as [`FILES`] lists it, relative to the run directory.
const SOCKET: &str = "control.sock";

/// A man page in roff format.
struct Page {
    file: String,
    text: Vec<u8>,
}

pub fn man(words: &[String], to: Option<&Path>) -> Result<()> {
    let pages = pages().map_err(Failure::failed)?;
    if let Some(directory) = to {
        return write_pages(&pages, directory)
            .map_err(|e| failed!("cannot write to {}: {e}", directory.display()));
    }

    let file = match words {
        [name] if name == CONFIG_PAGE => format!("{CONFIG_PAGE}.5"),
        [] => "onemac.8".into(),
        _ => format!("onemac-{}.8", words.join("-")),
    };
    let page = pages.iter().find(|page| page.file == file).ok_or_else(|| {
        usage!(
            "there is no command `{}`; run `onemac --help` for a list of commands",
            words.join(" ")
        )
    })?;

    stdout().write_all(&page.text).map_err(Failure::failed)
}

fn write_pages(pages: &[Page], directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    for page in pages {
        fs::write(directory.join(&page.file), &page.text)?;
    }
    Ok(())
}

/// Returns the pages for the config file, for `onemac` itself, and for every command and
/// subcommand.
fn pages() -> std::io::Result<Vec<Page>> {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();

    let mut pages = vec![config_page(), page(&root)?];
    for command in root.get_subcommands() {
        pages.push(page(command)?);
        for subcommand in command.get_subcommands() {
            pages.push(page(subcommand)?);
        }
    }
    Ok(pages)
}

fn source() -> String {
    format!("onemac {}", env!("CARGO_PKG_VERSION"))
}

fn page(command: &Command) -> std::io::Result<Page> {
    let man = Man::new(command.clone()).section("8").source(source());

    let mut text = Vec::new();
    man.render_title(&mut text)?;
    man.render_name_section(&mut text)?;
    man.render_synopsis_section(&mut text)?;
    man.render_description_section(&mut text)?;
    man.render_options_section(&mut text)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    text.extend(trailing_sections(command).into_bytes());

    Ok(Page {
        file: man.get_filename(),
        text,
    })
}

/// Returns the sections that follow the options: examples, files, environment, exit status and "see
/// also".
fn trailing_sections(command: &Command) -> String {
    let name = command.get_display_name().unwrap_or("onemac");
    let words = name
        .strip_prefix("onemac")
        .unwrap_or_default()
        .replace('-', " ");
    let words = words.trim();

    let mut text = String::new();
    if let Some(examples) = examples::for_command(words) {
        let _ = write!(text, ".SH EXAMPLES\n{}", markdown::verbatim(&examples));
    }

    if name == "onemac" {
        text += &main_page_sections();
        text += &see_also_section(words, &["onemac.yaml(5)", "nft(8)", "systemctl(1)"]);
    } else {
        text += &files_section(command, words);
        text += &see_also_section(words, &["onemac(8)", "onemac.yaml(5)"]);
    }
    text + ".PP\nThe full manual starts at /usr/share/doc/onemac/docs/README.md.\n"
}

/// Returns the sections that only onemac(8) has.
fn main_page_sections() -> String {
    let sections = [
        ("FILES", "| File |"),
        ("RUN DIRECTORY", "| Entry |"),
        ("ENVIRONMENT", "| Variable |"),
        ("EXIT STATUS", "| Exit code |"),
    ];

    let mut text = String::new();
    for (heading, table_header) in sections {
        let table = markdown::table(FILES, table_header);
        let _ = write!(text, ".SH \"{heading}\"\n{table}");
    }
    text
}

/// Lists the files that a command uses, if there are any.
fn files_section(command: &Command, words: &str) -> String {
    let mut files = Vec::new();
    if words == "keygen" {
        files.push("/etc/onemac/secret.key");
    } else if has_argument(command, "file") || has_argument(command, "config") {
        files.push("/etc/onemac/cluster.yaml");
    }
    if has_argument(command, "run_dir") {
        files.push(SOCKET);
    }

    let mut text = String::new();
    if !files.is_empty() {
        text += ".SH FILES\n";
    }
    for file in files {
        text += &markdown::row(FILES, file).replace(SOCKET, "/run/onemac/control.sock");
    }
    text
}

fn has_argument(command: &Command, id: &str) -> bool {
    command
        .get_arguments()
        .any(|argument| argument.get_id() == id)
}

/// Lists the pages of the related commands, followed by `general_pages`.
fn see_also_section(words: &str, general_pages: &[&str]) -> String {
    let mut pages: Vec<String> = examples::RELATED
        .iter()
        .filter(|(command, _)| *command == words)
        .flat_map(|(_, others)| others.iter().map(|other| format!("onemac-{other}(8)")))
        .collect();
    pages.extend(general_pages.iter().map(ToString::to_string));

    let pages = pages.join(", ").replace('-', "\\-");
    format!(".SH \"SEE ALSO\"\n{pages}\n")
}

fn config_page() -> Page {
    let text = format!(
        ".TH onemac.yaml 5 \"\" \"{}\"\n.SH NAME\nonemac.yaml \\- configuration file for a onemac \
         cluster\n.SH DESCRIPTION\n{}.SH FILES\n{}{}.SH \"SEE ALSO\"\nonemac(8), \
         onemac\\-check(8), onemac\\-reload(8)\n",
        source(),
        markdown::page(CONFIGURATION),
        markdown::row(FILES, "/etc/onemac/cluster.yaml"),
        markdown::row(FILES, "/etc/onemac/example.yaml"),
    );
    Page {
        file: format!("{CONFIG_PAGE}.5"),
        text: text.into_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These sections are looked up by table header or file name, so an edit to the manual could
    /// silently empty them.
    #[test]
    fn sections_copied_from_the_manual_are_not_empty() {
        let mut checked = 0;
        for page in pages().unwrap() {
            let text = String::from_utf8(page.text).unwrap();
            for section in text.split("\n.SH ").skip(1) {
                let (heading, body) = section.split_once('\n').unwrap_or((section, ""));
                if ["FILES", "RUN DIRECTORY", "ENVIRONMENT", "EXIT STATUS"]
                    .contains(&heading.trim_matches('"'))
                {
                    assert!(
                        body.starts_with(".TP\n"),
                        "{}: section {heading} is empty",
                        page.file
                    );
                    checked += 1;
                }
            }
        }
        assert!(checked > 10, "{checked}");
    }
}
