//! One-screen summary of what the agent would change on this machine.

use std::fmt::Write;

use super::{Link, Plan};
use crate::config::instance::names;
use crate::util::names::join_abbreviated;

impl Plan {
    /// Returns a summary of the interfaces, addresses and sysctls, and of what the rules do at each
    /// hook.
    pub fn to_short_text(&self) -> String {
        let mut text = String::new();
        self.write_ownership(&mut text);
        self.write_interfaces(&mut text);
        self.write_forwarding(&mut text);
        self.write_hooks(&mut text);
        self.write_sysctls(&mut text);
        text
    }

    fn write_ownership(&self, text: &mut String) {
        let Plan { cluster, host, .. } = self;
        let alive = join_abbreviated(&self.alive);
        let identity = format!("{cluster}, host {host}, assuming these hosts are up: {alive}");
        write_row(text, "cluster", &identity);

        let slices = self
            .services
            .iter()
            .map(|(name, owned)| format!("{name} {}", owned.len()));
        let slices = join_abbreviated(&slices.collect::<Vec<_>>());
        write_row(
            text,
            "slices",
            &format!("{slices} (out of {})", self.slices),
        );
    }

    fn write_interfaces(&self, text: &mut String) {
        write_row(text, "interface", &describe_interface(&self.link));
        if !self.link.addresses.is_empty() {
            write_row(text, "", &join_abbreviated(&self.link.addresses));
        }

        if let Some(gateway) = &self.gateway {
            write_row(text, "gateway", &describe_interface(gateway));
            write_row(text, "", &join_abbreviated(&gateway.addresses));
        }

        for (service, addresses) in &self.addresses {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let addresses = join_abbreviated(&addresses);
            let value = format!("{addresses} (while active for {service})");
            write_row(text, "addresses", &value);
        }
        for (service, routes) in &self.routes {
            let value = format!("{} (while active for {service})", join_abbreviated(routes));
            write_row(text, "routes", &value);
        }
    }

    fn write_forwarding(&self, text: &mut String) {
        for (index, (service, engine)) in self.forwarded_by.iter().enumerate() {
            let label = if index == 0 { "forwarded" } else { "" };
            write_row(text, label, &format!("{service}: {engine}"));
        }
    }

    fn write_hooks(&self, text: &mut String) {
        let _ = writeln!(
            text,
            "\nrules      in nftables tables named {}; other tables are not changed",
            names().table
        );

        let width = self
            .hooks
            .iter()
            .map(|hook| hook.place.len())
            .max()
            .unwrap_or(0);
        for hook in &self.hooks {
            let _ = writeln!(text, "  {:width$}  {}", hook.place, hook.purpose);
        }
    }

    fn write_sysctls(&self, text: &mut String) {
        // Sysctls on interfaces that the agent creates do not affect anything else, so only count
        // them.
        let (own, others): (Vec<_>, Vec<_>) = self
            .sysctls
            .iter()
            .partition(|setting| self.is_on_own_interface(&setting.name));

        let _ = writeln!(
            text,
            "\nsysctls    {} on onemac's own interfaces, plus:",
            own.len()
        );
        for setting in others {
            let _ = writeln!(text, "  {} = {}", setting.name, setting.value);
        }
    }

    fn is_on_own_interface(&self, sysctl: &str) -> bool {
        let mut links = [&self.link].into_iter().chain(&self.gateway);
        links.any(|link| sysctl.contains(&format!(".{}.", link.name)))
    }
}

fn write_row(text: &mut String, label: &str, value: &str) {
    let _ = writeln!(text, "{label:9}  {value}");
}

fn describe_interface(link: &Link) -> String {
    let mac = if link.relay {
        format!("of {} (relay mode)", link.on)
    } else {
        link.mac.clone()
    };
    format!(
        "{} ({} on {}), MAC address {mac}",
        link.name, link.kind, link.on
    )
}

#[cfg(test)]
mod tests {
    use crate::cli::plan;
    use crate::config::secret::Secrets;
    use crate::director::initial_state;

    #[test]
    fn plans_list_addresses_on_other_interfaces() {
        let config =
            onemac_config::parse("", include_str!("../../../../examples/nat-router.yaml")).unwrap();
        let (host, secrets) = (&config.hosts[0], Secrets::parse(&"0".repeat(64)).unwrap());
        let plan = plan::plan(
            &config,
            host,
            Vec::new(),
            crate::director::initial_state(&config, host, &secrets),
        );
        assert!(plan.nft.contains("chain addresses_in_eth1"));
        for text in [plan.to_text(), plan.to_short_text()] {
            assert!(text.contains("203.0.113.80/24 on eth1"), "{text}");
            assert!(
                text.contains("0.0.0.0/0 via 203.0.113.1 dev eth1"),
                "{text}"
            );
        }
    }

    #[test]
    fn short_plan_fits_on_one_screen() {
        let config = onemac_config::parse(
            "first.yaml",
            include_str!("../../../../examples/first.yaml"),
        )
        .unwrap();
        let host = &config.hosts[0];
        let secrets = Secrets::parse(&"0".repeat(64)).unwrap();
        let alive = config.hosts.iter().map(|host| host.name.clone()).collect();
        let text = plan::plan(&config, host, alive, initial_state(&config, host, &secrets))
            .to_short_text();
        assert!(text.lines().count() < 24, "{text}");
        for words in [
            "default 256, dns 256, web 256 (out of 1024)",
            "192.0.2.53/32",
            "ingress of eth0",
            "eth0.arp_ignore = 1",
        ] {
            assert!(text.contains(words), "{words} is missing in\n{text}");
        }
    }
}
