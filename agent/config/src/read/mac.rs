//! Parses the cluster MAC address, or derives it if none is given.

use std::net::IpAddr;

use crate::keywords::Link;
use crate::mac::MacAddr;
use crate::problem::Sink;
use crate::slot::Slot;

/// Reads `mac`. The default, `auto`, derives the address from the link mode and `sources`. If those
/// are invalid, this returns `None` without reporting another error.
pub(super) fn read(
    slot: Option<&Slot<'_>>,
    link: Option<Link>,
    sources: &[IpAddr],
    sink: &mut Sink,
) -> Option<MacAddr> {
    let auto = link.and_then(|link| MacAddr::auto(link, sources));

    let Some(slot) = slot else { return auto };
    let text = slot.text(sink)?;
    if text == "auto" {
        return auto;
    }

    let Ok(mac) = text.parse::<MacAddr>() else {
        let draft = slot.report_invalid_text(sink, text);
        if text.eq_ignore_ascii_case("auto") {
            draft.did_you_mean("auto");
        } else if let Some(suggestion) = parse_with_other_separators(text) {
            draft.did_you_mean(suggestion);
        }
        return None;
    };

    let link = link?;
    let Some(expected) = unmet_requirement(mac, link) else {
        return Some(mac);
    };

    let draft = slot.report_invalid(
        sink,
        format_args!("is `{mac}`, which cannot be used with `link: {link}`"),
    );
    draft.expected(expected);
    if let Some(auto) = auto {
        draft.hint(format!("`auto` gives `{auto}`"));
    }
    None
}

/// If the link mode does not allow this address, returns a description of the addresses that it
/// does allow.
fn unmet_requirement(mac: MacAddr, link: Link) -> Option<&'static str> {
    let octets = mac.octets();
    let is_local_unicast = mac.is_local() && !mac.is_multicast();
    // Universally administered multicast ranges include addresses that switches consume
    // (01:80:c2:…) or handle with IGMP snooping (01:00:5e:…). 33:33 is reserved for IPv6, and
    // broadcast reaches every machine.
    let is_usable_multicast = mac.is_local()
        && mac.is_multicast()
        && !octets.starts_with(&[0x33, 0x33])
        && octets != [0xff; 6];

    match link {
        Link::Unicast | Link::Relay if is_local_unicast => None,
        Link::Unicast | Link::Relay => {
            Some("a locally administered unicast address (second hex digit 2, 6, a or e)")
        }
        Link::Multicast if is_usable_multicast => None,
        Link::Multicast => Some(
            "a locally administered multicast address (second hex digit 3, 7, b or f) other than \
             `33:33:…` and broadcast",
        ),
        Link::Igmp if octets.starts_with(&[0x01, 0x00, 0x5e, 0x7f]) => None,
        Link::Igmp => Some(
            "an address that starts with `01:00:5e:7f`, so that switches can learn it by IGMP \
             snooping",
        ),
    }
}

/// Parses twelve hex digits written with other separators, such as `02-bf-…` or `02bf.c000.0235`.
fn parse_with_other_separators(text: &str) -> Option<MacAddr> {
    let bare: String = text
        .chars()
        .filter(|c| !matches!(c, ':' | '-' | '.' | ' '))
        .collect();
    if bare.len() != 12 || !bare.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }

    let digits: Vec<char> = bare.chars().collect();
    let pairs: Vec<String> = digits.chunks(2).map(|pair| pair.iter().collect()).collect();
    pairs.join(":").parse().ok()
}
