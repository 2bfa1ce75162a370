//! Chooses the link mode of a new cluster, and explains the choice.

use onemac_config::Link;

use crate::doctor::platform::{Network, Platform};

/// Returns the link mode, and a paragraph that tells the operator why it was chosen and what it
/// needs.
pub fn choose(requested: Option<Link>, platform: Option<&Platform>) -> (Link, String) {
    let link = match requested {
        Some(link) => link,
        None if platform.is_some() => Link::Relay,
        None => Link::Unicast,
    };

    let reason = reason_for_choice(requested, platform);
    let untested = match link {
        Link::Relay => "",
        _ => {
            " Whether your network delivers the VIP's traffic is untested until a second host \
             runs. If clients get no reply, you probably need `--link relay`; once the agent runs, \
             `onemac doctor` prints the commands that switch to it."
        }
    };
    let limits = platform_limits(platform);

    let explanation = format!("The link mode is `{link}`, {reason}{untested}{limits}");
    (link, explanation)
}

fn reason_for_choice(requested: Option<Link>, platform: Option<&Platform>) -> String {
    match (requested, platform) {
        (Some(Link::Relay), _) | (Some(_), None) => "as requested.".into(),
        (Some(_), Some(Platform { name, .. })) => format!(
            "as requested. This machine runs on {name}, which by default does not deliver the \
             VIP's traffic to every host. Change its settings as docs/getting-started/switches.md \
             describes, or use `--link relay`."
        ),
        (None, Some(Platform { name, .. })) => format!(
            "because this machine runs on {name}, which by default does not deliver the VIP's \
             traffic to every host. One host receives it and relays it to the others. `--link` \
             chooses another mode."
        ),
        (None, None) => "which needs a switch that floods unknown unicast, as ordinary switches \
                         and Linux bridges do."
            .into(),
    }
}

fn platform_limits(platform: Option<&Platform>) -> &'static str {
    match platform.map(|platform| &platform.network) {
        Some(Network::Filtered) => {
            " Port security drops relayed packets, so either allow any source address on the \
             hosts' ports, or give every service `mode: single` (see \
             docs/getting-started/switches.md)."
        }
        Some(Network::Routed) => {
            " This cloud routes an address to one machine, so it supports only active/standby: \
             every service needs `mode: single`, and a role hook must move the address (see \
             docs/getting-started/switches.md)."
        }
        Some(Network::Switched) | None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_overrides_the_platform() {
        let openstack = Some(&Platform {
            name: "OpenStack",
            network: Network::Filtered,
        });
        let (link, text) = choose(None, openstack);
        assert!(
            link == Link::Relay && text.contains("OpenStack") && text.contains("mode: single"),
            "{text}"
        );
        let (link, text) = choose(Some(Link::Multicast), openstack);
        assert!(
            link == Link::Multicast && text.contains("--link relay"),
            "{text}"
        );
        let (link, text) = choose(None, None);
        assert!(
            link == Link::Unicast && text.contains("--link relay"),
            "{text}"
        );
        assert!(text.contains("untested until a second host runs"), "{text}");
    }
}
