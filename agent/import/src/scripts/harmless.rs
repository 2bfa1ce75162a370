//! Recognises uses of the host's addresses that still work when every host has the VIP.

use super::{base_name, simple_commands};

/// The longest `if` or function that is examined.
const MAX_LINES: usize = 16;

/// Whether the lines start with an `if` that looks for an address only in order to probe it, as
/// the check in kubeadm's guide does. `script` has the functions that they may call.
pub(super) fn only_probes(lines: &[&str], script: &[&str]) -> bool {
    let code = lines[..lines.len().min(MAX_LINES)]
        .join("\n")
        .replace("\\\n", " ");
    let mut statements = code.split(['\n', ';']).map(str::trim);
    let Some(address) = statements.next().and_then(searched_address) else {
        return false;
    };

    for statement in statements {
        match statement.trim_start_matches("then").trim() {
            "fi" => return true,
            "" => {}
            command if is_probe(command, address, script) => {}
            _ => return false,
        }
    }
    false
}

/// Returns the address, or the name of its variable, from `if … | grep ADDRESS`.
fn searched_address(condition: &str) -> Option<&str> {
    if !condition.starts_with("if ") || condition.contains('!') {
        return None;
    }

    let grep = simple_commands(condition).find(|words| words.first() == Some(&"grep"))?;
    let pattern = grep
        .into_iter()
        .skip(1)
        .find(|word| !word.starts_with('-'))?;
    Some(pattern.split('/').next()?.trim_matches(['$', '{', '}']))
}

/// Whether a statement only connects to the address, and at most exits if that fails.
fn is_probe(statement: &str, address: &str, script: &[&str]) -> bool {
    const SENDS_DATA: [&str; 5] = [" -X", " -d", " --data", " --request", " --post"];

    let (probe, on_failure) = statement.split_once("||").unwrap_or((statement, "exit"));
    let name = program(probe);
    let is_client = ["curl", "wget", "nc"].contains(&name) || is_probing_function(name, script);
    let connects = is_client && probe.contains(address);
    let has_effect = probe.contains("&&") || SENDS_DATA.iter().any(|it| probe.contains(it));
    let exits = program(on_failure).to_ascii_lowercase().contains("exit");
    connects && !has_effect && exits
}

/// Whether the script defines a function of this name that only probes its first argument.
fn is_probing_function(name: &str, script: &[&str]) -> bool {
    let header = format!("{name}() {{");
    let Some(start) = script.iter().position(|line| *line == header) else {
        return false;
    };

    let rest = &script[start + 1..];
    let Some(length) = rest.iter().take(MAX_LINES).position(|line| *line == "}") else {
        return false;
    };

    // Calls of further functions are not followed.
    let mut statements = rest[..length].iter().flat_map(|line| line.split(';'));
    statements.all(|statement| statement.is_empty() || is_probe(statement, "$1", &[]))
}

fn program(command: &str) -> &str {
    base_name(command.split_whitespace().next().unwrap_or_default())
}

/// Whether a line only sends its output to a log.
pub(super) fn only_logs(line: &str) -> bool {
    let last_command = line.rsplit('|').next().unwrap_or(line);
    let is_logged = ["logger", "mail"].contains(&program(last_command)) || line.contains(">>");
    is_logged && !line.contains("grep") && !line.contains(';')
}

/// Whether a line assigns to a variable that no condition or loop in the code uses.
pub(super) fn is_never_tested(line: &str, code: &[&str]) -> bool {
    const TESTS: [&str; 8] = [
        "if ", "[", "test ", "case ", "for ", "while ", "grep", "exit ",
    ];

    let Some((variable, _)) = line.split_once('=') else {
        return false;
    };
    if !variable.chars().all(|c| c.is_alphanumeric() || c == '_') {
        return false;
    }

    let references = [format!("${variable}"), format!("${{{variable}")];
    let mut uses = code
        .iter()
        .filter(|line| references.iter().any(|it| line.contains(it)));
    !uses.any(|line| TESTS.iter().any(|test| line.contains(test)))
}
