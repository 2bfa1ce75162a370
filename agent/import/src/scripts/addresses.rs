//! Recognises scripts that look for the VIP among the host's addresses, or that have a provider
//! move it.

use std::net::IpAddr;

use super::{base_name, harmless, is_message, simple_commands};

/// Parts of the commands, endpoints and API calls that move an address, in lower case and without
/// `-` and `_`.
const PROVIDER_CALLS: [&str; 24] = [
    "associateaddress",
    "assignprivateip",
    "replaceroute",
    "attachnetworkinterface",
    "associateeip",
    "assignip",
    "aws ec2",
    "az network",
    "gcloud compute",
    "oci network",
    "hcloud",
    "doctl ",
    "linodecli",
    "openstack floating",
    "openstack server",
    "api.hetzner.",
    "yourserver.de",
    "api.digitalocean.",
    "api.ovh.",
    "api.vultr.",
    "api.online.net",
    "api.scaleway.",
    "api.linode.",
    "/floatingips",
];

pub(super) fn calls_provider(code: &str) -> bool {
    let code = code.to_ascii_lowercase().replace(['-', '_'], "");
    PROVIDER_CALLS.iter().any(|call| code.contains(call))
}

/// Whether the code lists the host's addresses in order to find a particular one. Many scripts list
/// them only to extract the host's own address.
pub(super) fn searches(code: &str) -> bool {
    let names_address = words(code).any(is_address);
    let lines: Vec<&str> = code.lines().collect();

    for (index, line) in lines.iter().enumerate() {
        if !simple_commands(line).any(|words| lists_addresses(&words)) {
            continue;
        }
        if harmless::only_probes(&lines[index..], &lines) || harmless::only_logs(line) {
            continue;
        }

        let extracts = ["awk", "cut ", "sed ", "grep -o"]
            .iter()
            .any(|tool| line.contains(tool));
        let reads_own_address =
            extracts && !words(line).any(is_address) && harmless::is_never_tested(line, &lines);
        let selects = words(line).any(is_label)
            || line.contains(" to ")
            || (line.contains("grep") && !extracts);
        if selects || (names_address && !reads_own_address) {
            return true;
        }
    }
    false
}

/// Whether the code lists the host's addresses for any purpose.
pub(super) fn lists(code: &str) -> bool {
    let mut commands = code.lines().flat_map(simple_commands);
    commands.any(|command| lists_addresses(&command))
}

/// Whether the code lists addresses in a way that finds a VIP only if it has a label. `ifconfig`
/// shows no second IPv4 address without one.
pub(super) fn needs_label(code: &str) -> bool {
    let mut listings = code.lines().filter(|line| lists(line));
    listings.any(|line| words(line).any(|word| word == "ifconfig" || is_label(word)))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !".:".contains(c))
}

/// Whether a word could be a VIP, or part of the name of a variable that holds one.
fn is_address(word: &str) -> bool {
    ["vip", "vips", "virtual", "floating"]
        .iter()
        .any(|name| word.eq_ignore_ascii_case(name))
        || word
            .parse::<IpAddr>()
            .is_ok_and(|address| !address.is_loopback() && !address.is_unspecified())
}

/// Whether a word looks like `eth0:1`.
fn is_label(word: &str) -> bool {
    word.split_once(':').is_some_and(|(interface, alias)| {
        interface.starts_with(char::is_alphabetic)
            && interface.ends_with(char::is_numeric)
            && alias.starts_with(char::is_alphanumeric)
    })
}

fn lists_addresses(words: &[&str]) -> bool {
    if is_message(words) && !words.contains(&"$") {
        return false;
    }

    if let Some(arguments) = arguments_of("ip", words) {
        return is_ip_address_listing(arguments);
    }

    if let Some(arguments) = arguments_of("ifconfig", words) {
        return !arguments
            .iter()
            .any(|word| ["up", "down", "netmask"].contains(word));
    }

    arguments_of("hostname", words)
        .is_some_and(|options| matches!(options, ["-I" | "--all-ip-addresses", ..]))
}

fn arguments_of<'a>(program: &str, words: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let index = words.iter().position(|word| base_name(word) == program)?;
    Some(&words[index + 1..])
}

/// Whether these arguments make `ip` list addresses. Its objects and verbs may be abbreviated.
fn is_ip_address_listing(arguments: &[&str]) -> bool {
    const CHANGES: [&str; 5] = ["add", "delete", "replace", "change", "flush"];

    let mut rest = arguments
        .iter()
        .filter(|word| !word.starts_with('-') && !word.starts_with("inet"));
    let is_about_addresses = rest
        .next()
        .is_some_and(|object| "address".starts_with(object));
    let is_change = rest
        .next()
        .is_some_and(|verb| CHANGES.iter().any(|change| change.starts_with(verb)));
    is_about_addresses && !is_change
}
