//! Validates cluster, service, host, interface and domain names.

use crate::limits::is_agent_interface;
use crate::problem::Sink;
use crate::slot::Slot;

/// Maximum length of a cluster or service name, in characters.
const LABEL_MAX: usize = 32;
/// Maximum length of a host name. This is the limit of `gethostname`: HOST_NAME_MAX (64) minus one.
const HOST_MAX: usize = 63;
/// Maximum length of an interface name: IFNAMSIZ (16) minus the terminating NUL.
const INTERFACE_MAX: usize = 15;
/// Maximum length of a domain name without its final dot.
pub(super) const DOMAIN_MAX: usize = 253;

/// Reads a name of 1 to 32 characters from `[a-z0-9-]`.
pub(super) fn label(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if (1..=LABEL_MAX).contains(&text.chars().count()) && has_label_syntax(text) {
        return Some(text.to_owned());
    }

    let corrected = text
        .trim()
        .to_ascii_lowercase()
        .replace(['_', '.', ' ', '/'], "-");
    let suggestion = has_label_syntax(&corrected).then_some(corrected);
    report_invalid_name(slot, text, LABEL_MAX, suggestion, sink);
    None
}

fn has_label_syntax(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
}

/// Reads a host name.
pub(super) fn host(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if text.len() <= HOST_MAX && has_host_syntax(text) {
        return Some(text.to_owned());
    }

    let corrected = text.trim().trim_end_matches('.').replace('_', "-");
    let suggestion = has_host_syntax(&corrected).then_some(corrected);
    report_invalid_name(slot, text, HOST_MAX, suggestion, sink);
    None
}

fn has_host_syntax(text: &str) -> bool {
    text.split('.').all(|label| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    })
}

fn report_invalid_name(
    slot: &Slot<'_>,
    text: &str,
    max_length: usize,
    suggestion: Option<String>,
    sink: &mut Sink,
) {
    let length = text.chars().count();
    if length == 0 {
        slot.report_invalid(sink, "is empty");
    } else if length > max_length {
        slot.report_invalid(sink, format_args!("is {length} characters long"));
    } else {
        let draft = slot.report_invalid_text(sink, text);
        if let Some(suggestion) = suggestion {
            draft.did_you_mean(suggestion);
        }
    }
}

/// Reads an interface name that Linux accepts and that is safe to use in a ruleset and a sysctl
/// path.
///
/// The kernel (`dev_valid_name`) rejects empty names, names of 16 or more characters, `.`, `..`,
/// `/`, `:` and whitespace. We reject a few more: `"`, `\` and `*` are special in nft syntax, `%`
/// makes the kernel number a new interface, `ip link` prints `@` before the name of the parent
/// interface, and `all` and `default` are reserved under /proc/sys/net.
pub(super) fn interface(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if let Some(what) = unusable_interface(text) {
        slot.report_invalid(sink, what);
        return None;
    }

    if matches!(text, "." | "..") || text.contains(is_forbidden_in_interface) {
        let draft = slot.report_invalid_text(sink, text);
        if let Some((base, _)) = text.split_once([':', '@'])
            && !base.is_empty()
            && !base.contains(is_forbidden_in_interface)
        {
            draft.did_you_mean(base);
        }
        return None;
    }
    Some(text.to_owned())
}

fn is_forbidden_in_interface(c: char) -> bool {
    !c.is_ascii_graphic() || matches!(c, '/' | ':' | '@' | '%' | '"' | '\\' | '*')
}

/// Describes the problem if an interface name has the wrong length or is reserved.
fn unusable_interface(text: &str) -> Option<String> {
    let what = if text.is_empty() {
        "is empty".to_owned()
    } else if text.len() > INTERFACE_MAX {
        format!(
            "is {} bytes long, but Linux allows at most {INTERFACE_MAX}",
            text.len()
        )
    } else if is_agent_interface(text) {
        format!("is `{text}`, an interface that onemac creates itself")
    } else if text == "lo" {
        "is `lo`, which receives no client traffic".to_owned()
    } else if matches!(text, "all" | "default") {
        format!("is `{text}`, a reserved name that no interface can have")
    } else {
        return None;
    };
    Some(what)
}

/// Reads a domain name for a query.
pub(super) fn domain(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if is_domain(text) {
        return Some(text.to_owned());
    }
    slot.report_invalid_text(sink, text);
    None
}

/// Whether the text is a domain name (RFC 1035, section 2.3.4). Labels consist of up to 63 letters,
/// digits, `-` and `_`, the whole name has at most 253 characters, and `.` is the root. The
/// underscore is allowed for service names.
pub(super) fn is_domain(text: &str) -> bool {
    let bare = text.strip_suffix('.').unwrap_or(text);
    text == "." || (bare.len() <= DOMAIN_MAX && bare.split('.').all(is_domain_label))
}

fn is_domain_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}
