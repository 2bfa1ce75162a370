//! Notes about servers that work now, but will fail when a certificate expires.

use onemac_config::{CheckKind, ClusterConfig, Protocol};

use super::{Listener, is_served_locally, read};
use crate::config::setup;
use crate::doctor::{Report, Site};

const HTTPS: u16 = 443;

pub fn check(report: &mut Report, site: &Site<'_>) {
    let mut listeners = read(site.agent.map(|agent| agent.process.pid));
    listeners.retain(|listener| listener.protocol == Protocol::Tcp);

    note_unchecked_https(report, site, &listeners);
}

fn note_unchecked_https(report: &mut Report, site: &Site<'_>, listeners: &[Listener]) {
    let config = site.config;
    for vip in config.client_addresses() {
        let name = setup::service_at(config, vip, Protocol::Tcp, HTTPS);
        let is_local = config
            .service(name)
            .is_none_or(|service| is_served_locally(service, site.host));
        let has_server = listeners
            .iter()
            .any(|listener| listener.port == HTTPS && listener.accepts(vip));

        let leader = config.leader_name_of(name);
        if is_local && has_server && !may_check_https(config, leader) {
            report.note(
                format!("port {HTTPS} is served, but service {leader} does not check it"),
                "a host whose certificate is missing or has expired keeps its clients, and the \
                 status stays OK",
                format!(
                    "give service {leader} the check `{{ type: https, port: {HTTPS}, host: NAME \
                     }}` with the name of your site, as `onemac init --site NAME` does"
                ),
            );
        }
    }
}

/// Whether a service or one of its followers checks port 443, or runs a command that might.
fn may_check_https(config: &ClusterConfig, leader: &str) -> bool {
    config.group_of(leader).any(|service| {
        service.check.iter().any(|check| {
            let port = service.check_port(check);
            port == Some(HTTPS) || matches!(check.kind, CheckKind::Exec { .. })
        })
    })
}
