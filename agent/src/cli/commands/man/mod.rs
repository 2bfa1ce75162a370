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
        let cannot = |e| failed!("cannot write to {}: {e}", directory.display());
        fs::create_dir_all(directory).map_err(cannot)?;
        for page in &pages {
            fs::write(directory.join(&page.file), &page.text).map_err(cannot)?;
        }
        return Ok(());
    }
    let file = match words {
        [name] if name == CONFIG_PAGE => format!("{CONFIG_PAGE}.5"),
        _ => {
            let words: Vec<&str> = ["onemac"]
                .into_iter()
                .chain(words.iter().map(String::as_str))
                .collect();
            format!("{}.8", words.join("-"))
        }
    };
    let page = pages.iter().find(|page| page.file == file).ok_or_else(|| {
        usage!(
            "there is no command `{}`; run `onemac --help` for a list of commands",
            words.join(" ")
        )
    })?;
    stdout().write_all(&page.text).map_err(Failure::failed)
}

/// Returns the pages for the config file, for `onemac` itself, and for every command and
/// subcommand.
fn pages() -> std::io::Result<Vec<Page>> {
    let mut all = Cli::command().disable_help_subcommand(true);
    all.build();
    let commands = all
        .get_subcommands()
        .flat_map(|command| [command].into_iter().chain(command.get_subcommands()));
    let mut pages = vec![config_page()];
    for command in [&all].into_iter().chain(commands) {
        pages.push(page(command)?);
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
    let mut text = String::new();
    if let Some(examples) = examples::for_command(words.trim()) {
        let _ = write!(text, ".SH EXAMPLES\n{}", markdown::verbatim(&examples));
    }
    if name == "onemac" {
        for (heading, header) in [
            ("FILES", "| File |"),
            ("RUN DIRECTORY", "| Entry |"),
            ("ENVIRONMENT", "| Variable |"),
            ("EXIT STATUS", "| Exit code |"),
        ] {
            let _ = write!(
                text,
                ".SH \"{heading}\"\n{}",
                markdown::table(FILES, header)
            );
        }
    } else {
        let has = |id: &str| {
            command
                .get_arguments()
                .any(|argument| argument.get_id() == id)
        };
        let mut files = Vec::new();
        if has("file") || has("config") {
            files.push("/etc/onemac/cluster.yaml");
        }
        if words.trim() == "keygen" {
            files = vec!["/etc/onemac/secret.key"];
        }
        if has("run_dir") {
            files.push(SOCKET);
        }
        if !files.is_empty() {
            text += ".SH FILES\n";
        }
        for file in files {
            text += &markdown::row(FILES, file).replace(SOCKET, "/run/onemac/control.sock");
        }
    }
    let mut others: Vec<String> = examples::RELATED
        .iter()
        .filter(|(of, _)| *of == words.trim())
        .flat_map(|(_, others)| others.iter().map(|other| format!("onemac-{other}(8)")))
        .collect();
    if name != "onemac" {
        others.push("onemac(8)".into());
    }
    others.push("onemac.yaml(5)".into());
    if name == "onemac" {
        others.extend(["nft(8)", "systemctl(1)"].map(String::from));
    }
    let _ = write!(
        text,
        ".SH \"SEE ALSO\"\n{}\n",
        others.join(", ").replace('-', "\\-")
    );
    text + ".PP\nThe full manual starts at /usr/share/doc/onemac/docs/README.md.\n"
}

fn config_page() -> Page {
    let text = format!(
        ".TH onemac.yaml 5 \"\" \"{}\"\n.SH NAME\nonemac.yaml \\- configuration file for a onemac cluster\n.SH DESCRIPTION\n{}\
         .SH FILES\n{}{}.SH \"SEE ALSO\"\nonemac(8), onemac\\-check(8), onemac\\-reload(8)\n",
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
