//! Tells the operator that the nft engine bypasses the directors' input rules, which IPVS obeys.

use onemac_config::{ClusterConfig, Engine, Protocol, Service};

use super::text::ConfigText;
use crate::notes::Note;

/// Returns the note for a config in which any service gets the nft engine. The import cannot see
/// the firewall, and a ban list may be empty during the rehearsal, so there is no other condition.
pub(super) fn note(text: &ConfigText) -> Option<Note> {
    // The caller has removed whatever the parser rejects.
    let config = onemac_config::parse("", &text.text_for_validation()).ok()?;
    let services: Vec<&Service> = config
        .services
        .iter()
        .filter(|service| uses_nft(service))
        .collect();
    let rule = example_rule(&config, services.first()?);

    let mut what = format!(
        "`backends`: the directors' input rules and bans (firewalld, ufw, fail2ban) no longer \
         apply to forwarded clients, because the nft engine bypasses the input chain. To restrict \
         the clients, give each VIP and service a rule such as `{rule}`, and make it permanent as \
         docs/reference/firewalls.md#directors describes"
    );

    // Only the first instance on a host may use IPVS.
    if text.port_offset == 0
        && let Some(offer) = config.offer_ipvs(&services)
    {
        what += &format!(". {offer}");
    }
    Some(Note::general(what))
}

fn uses_nft(service: &Service) -> bool {
    let backends = service.backends.as_ref();
    backends.is_some_and(|backends| backends.effective_engine() == Engine::Nft)
}

/// Returns a command that admits only some clients to the first VIP and port range of a service.
fn example_rule(config: &ClusterConfig, service: &Service) -> String {
    // A valid config has a host and a VIP.
    let host = &config.hosts[0];
    let vip = service.vips.first().unwrap_or(&config.vips[0]);
    let family = if vip.is_ipv4() { "ip" } else { "ip6" };

    let probe_port = host.gossip.port();
    let has_udp = service.protocols.contains(&Protocol::Udp);
    let ports = match service.ports.first() {
        Some(range) if range.first == range.last => range.first.to_string(),
        // The delivery probes must pass. They move to another port only if one is free.
        Some(range) if has_udp && range.contains(probe_port) && range.last == u16::MAX => {
            format!("{}-{} th dport != {probe_port}", range.first, range.last)
        }
        Some(range) => format!("{}-{}", range.first, range.last),
        None => format!("!= {probe_port}"),
    };
    let protocol = match &service.protocols[..] {
        [protocol] => protocol.to_string(),
        _ => "meta l4proto { tcp, udp } th".to_owned(),
    };

    format!(
        "nft 'table netdev clients {{ chain ingress {{ type filter hook ingress device \"{}\" \
         priority -501; {family} daddr {vip} {protocol} dport {ports} {family} saddr != {{ \
         ALLOWED_NETWORKS }} drop; }}; }}'",
        host.interface
    )
}
