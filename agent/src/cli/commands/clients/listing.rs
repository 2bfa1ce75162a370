//! The output of `onemac clients`. JSON keys may be added, but never renamed.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use serde::Serialize;

use crate::cli::commands::backend_table::column_widths;
use crate::control::messages::Status;
use crate::observe::overview::format_rate;
use crate::util::names::{join_abbreviated, pluralize};

#[derive(Serialize)]
pub struct Listing {
    /// The host that took the sample.
    pub host: String,
    pub interface: String,
    pub duration_ms: u64,
    pub packets: u64,
    pub missed: u64,
    pub max_undercount: u64,
    pub partial: bool,
    pub partial_reasons: Vec<String>,
    /// The packets per second of all clients, by the host that serves them.
    pub hosts: BTreeMap<String, f64>,
    pub clients: Vec<Client>,
}

#[derive(Serialize)]
pub struct Client {
    pub client: IpAddr,
    pub service: String,
    pub hosts: Vec<String>,
    pub packets: u64,
    pub packets_per_second: f64,
}

/// Explains why this host may not see all clients of the cluster.
pub fn partial_reasons(status: &Status) -> Vec<String> {
    let mut reasons = Vec::new();

    if status.receivers.is_some() && !has_every_address(status) {
        reasons.push(format!(
            "in relay mode, only the host that receives a VIP's traffic sees all of its clients \
             ({}), and the others see only their own",
            join_abbreviated(&status.describe_vips())
        ));
    }
    if matches!(status.xdp.as_str(), "native" | "generic") {
        reasons.push(
            "XDP drops the packets of other hosts' clients before they can be sampled; run this \
             command on each host"
                .into(),
        );
    }

    let this_host = status.hosts.iter().find(|host| host.name == status.host);
    if this_host.is_some_and(|host| host.no_delivery) {
        reasons.push("VIP traffic does not reach this host; run this command on another".into());
    }

    let mut entries = status.services.iter().flat_map(|it| &it.addresses);
    if entries.any(|entry| entry.ip().is_none_or(|ip| !status.vips.contains(&ip))) {
        reasons.push("the `addresses` on other interfaces are not sampled".into());
    }
    reasons
}

/// Whether clients use only floating addresses, and this host has all of them.
fn has_every_address(status: &Status) -> bool {
    let mut receivers = status.receivers.iter().flatten();
    status.vips_of_every_host().is_empty() && receivers.all(|(_, host)| *host == status.host)
}

impl Display for Listing {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Sampled {} in {:.1} s on {} of {}, and missed {}.",
            pluralize(self.packets, "packet"),
            self.duration_ms as f64 / 1000.0,
            self.interface,
            self.host,
            self.missed
        )?;
        self.write_caveats(f)?;

        if !self.hosts.is_empty() {
            let rates = self
                .hosts
                .iter()
                .map(|(host, rate)| format!("{host} {}", format_rate(*rate)));
            writeln!(f, "Packets/s by host: {}", Vec::from_iter(rates).join(", "))?;
        }
        if !self.clients.is_empty() {
            writeln!(f)?;
            self.write_table(f)?;
        }
        Ok(())
    }
}

impl Listing {
    fn write_caveats(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for reason in &self.partial_reasons {
            writeln!(f, "The view is partial: {reason}.")?;
        }
        if self.missed > 0 {
            writeln!(
                f,
                "The rates are estimates that include the missed packets."
            )?;
        }
        if self.max_undercount > 0 {
            writeln!(
                f,
                "There were too many clients to track them all, so each count may lack {}.",
                pluralize(self.max_undercount, "packet")
            )?;
        }
        Ok(())
    }

    fn write_table(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut rows = vec![["CLIENT", "PACKETS/S", "SHARE", "SERVICE", "HOST"].map(String::from)];
        for client in &self.clients {
            let percent = client.packets as f64 * 100.0 / self.packets as f64;
            let hosts = if client.hosts.is_empty() {
                "not served".into()
            } else {
                join_abbreviated(&client.hosts)
            };
            rows.push([
                client.client.to_string(),
                format_rate(client.packets_per_second),
                format!("{percent:.1} %"),
                client.service.clone(),
                hosts,
            ]);
        }

        let [client_width, _, _, service_width, _] = column_widths(&rows);
        for [client, rate, share, service, hosts] in rows {
            writeln!(
                f,
                "{client:client_width$}  {rate:>9}  {share:>7}  {service:service_width$}  {hosts}"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::example;

    #[test]
    fn view_is_partial_with_xdp() {
        let mut status = example();
        status.xdp = "off".into();
        assert!(partial_reasons(&status).is_empty());

        status.xdp = "native".into();
        assert!(partial_reasons(&status)[0].contains("XDP"));
    }
}
