//! Tests onemac behind host firewalls that open the ports listed in docs/reference/firewalls.md:
//! nft, iptables, and real installations of ufw and firewalld. Also tests Docker's rules for a
//! published port.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::inventory::without_transient_chains;
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, PrivateDirs, addr, client_v4, client_v6, fetch_tcp, neighbour_v4,
    neighbour_v6, query_udp, warning_says,
};

use crate::firewalld::Firewalld;
use crate::host_setup::{DockerContainer, ufw_files};

const SSH: u16 = 22;

/// A host firewall. SSH to the host's own addresses is always allowed.
trait Firewall: Sized {
    /// Blocks incoming traffic except gossip between the hosts.
    fn close(host: &Host) -> Result<Self>;
    /// Allows DNS, as described in docs/reference/firewalls.md.
    fn open(&self, host: &Host) -> Result<()>;
    /// Reloads the same rules, as an operator would.
    fn reload(&self, host: &Host) -> Result<()>;
}

/// An nft firewall that allows only the service on the service interface, and applies the strictest
/// reverse-path check that nft supports.
struct Nft;

impl Nft {
    fn load(host: &Host, service: &str) -> Result<()> {
        let text = format!(
            "table inet firewall
            delete table inet firewall
            table inet firewall {{
                chain reverse_path {{
                    type filter hook prerouting priority raw; policy accept;
                    icmpv6 type {{ nd-router-advert, nd-neighbor-solicit }} accept
                    fib saddr . mark . iif oif missing counter drop
                }}
                chain input {{
                    type filter hook input priority filter; policy drop;
                    ct state established,related accept
                    ct state invalid drop
                    iif lo accept
                    icmpv6 type {{ nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert }} accept
                    iifname \"eth0\" meta l4proto {{ icmp, ipv6-icmp }} accept
                    iifname \"eth0\" tcp dport 22 accept
                    iifname \"eth0\" ip saddr 192.0.2.0/24 udp dport 7946 accept
                    {service}
                }}
            }}"
        );
        host.netns().run("nft", &[&text]).map(drop)
    }
}

impl Firewall for Nft {
    fn close(host: &Host) -> Result<Self> {
        Self::load(host, "")?;
        Ok(Self)
    }

    fn open(&self, host: &Host) -> Result<()> {
        Self::load(
            host,
            "iifname \"eth0\" udp dport 53 ct state new accept\niifname \"eth0\" tcp dport 53 accept",
        )
    }

    fn reload(&self, host: &Host) -> Result<()> {
        self.open(host)
    }
}

/// The same rules for iptables. Loading them replaces the existing rules, as `netfilter-persistent`
/// does at boot.
struct Iptables;

impl Iptables {
    fn load(host: &Host, service: &str) -> Result<()> {
        let file = host.dir().join("rules");
        let solicited = "-A PREROUTING -p icmpv6 --icmpv6-type neighbor-solicitation -j ACCEPT\n";
        let own4 = "-A INPUT -i eth0 -p icmp -j ACCEPT\n\
                    -A INPUT -i eth0 -s 192.0.2.0/24 -p udp --dport 7946 -j ACCEPT\n";
        let own6 = "-A INPUT -p icmpv6 -j ACCEPT\n";
        for (program, before, own) in [
            ("iptables-restore", "", own4),
            ("ip6tables-restore", solicited, own6),
        ] {
            let text = format!(
                "*raw\n{before}-A PREROUTING -m rpfilter --invert -j DROP\nCOMMIT\n\
                 *filter\n:INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n-A INPUT -i lo -j ACCEPT\n\
                 -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
                 -A INPUT -m conntrack --ctstate INVALID -j DROP\n\
                 {own}-A INPUT -i eth0 -p tcp --dport 22 -j ACCEPT\n{service}COMMIT\n"
            );
            std::fs::write(&file, text)?;
            host.netns().run(program, &[&file.display().to_string()])?;
        }
        Ok(())
    }
}

impl Firewall for Iptables {
    fn close(host: &Host) -> Result<Self> {
        Self::load(host, "")?;
        Ok(Self)
    }

    fn open(&self, host: &Host) -> Result<()> {
        let (udp, tcp) = (
            "-p udp --dport 53 -m conntrack --ctstate NEW -j ACCEPT\n",
            "-p tcp --dport 53 -j ACCEPT\n",
        );
        Self::load(
            host,
            &format!("-A INPUT -i eth0 {udp}-A INPUT -i eth0 {tcp}"),
        )
    }

    fn reload(&self, host: &Host) -> Result<()> {
        self.open(host)
    }
}

/// A real ufw with Debian's default setup.
struct Ufw(PrivateDirs);

impl Firewall for Ufw {
    fn close(host: &Host) -> Result<Self> {
        let files = ufw_files(host)?;
        for command in [
            "default deny incoming",
            "allow ssh",
            "allow proto udp from 192.0.2.0/24 to any port 7946",
            "--force enable",
        ] {
            files.run("ufw", &command.split(' ').collect::<Vec<_>>())?;
        }
        let status = files.run("ufw", &["status", "verbose"])?;
        ensure!(
            status.contains("Status: active") && status.contains("deny (incoming)"),
            "{status}"
        );
        let rules = host.netns().run("ip6tables", &["-S"])?;
        ensure!(
            rules.contains("-P INPUT DROP") && rules.contains("ufw6-before-input"),
            "{rules}"
        );
        Ok(Self(files))
    }

    fn open(&self, _: &Host) -> Result<()> {
        let opened = self.0.run(
            "ufw",
            &["allow", "in", "on", "eth0", "to", "any", "port", "53"],
        )?;
        ensure!(opened.contains("Rule added (v6)"), "{opened}");
        Ok(())
    }

    fn reload(&self, _: &Host) -> Result<()> {
        let said = self.0.run("ufw", &["reload"])?;
        ensure!(said.contains("Firewall reloaded"), "{said}");
        Ok(())
    }
}

/// Interfaces that are not assigned to a zone fall into the `drop` zone.
impl Firewall for Firewalld {
    fn close(host: &Host) -> Result<Self> {
        let firewalld = Self::start(host)?;
        firewalld.cmd(&["--set-default-zone=drop"])?;
        for change in ["--change-interface=eth0", "--add-port=7946/udp"] {
            firewalld.cmd(&["--permanent", "--zone=public", change])?;
        }
        firewalld.reload(host)?;
        let rules = host
            .netns()
            .run("nft", &["list", "table", "inet", "firewalld"])?;
        for rule in [
            "fib saddr . mark . iif oif missing drop",
            "goto filter_IN_drop",
            "tcp dport 22 accept",
        ] {
            ensure!(
                rules.contains(rule),
                "firewalld made no rule {rule}:\n{rules}"
            );
        }
        Ok(firewalld)
    }

    /// Follows the doctor's advice on the first host, and the manual on the others.
    fn open(&self, host: &Host) -> Result<()> {
        if host.name() == "h1" {
            let file = host.dir().join(WITH_DNS).display().to_string();
            let report = host
                .onemac(&["doctor", "--json", &file, "--host", "h1"])?
                .stdout;
            let mut commands: Vec<&str> = report
                .split('`')
                .filter(|it| it.starts_with("firewall-cmd "))
                .collect();
            // This puts `--reload` last.
            commands.sort_unstable();
            commands.dedup();
            return self
                .files
                .run("sh", &["-ec", &commands.join("\n")])
                .map(drop);
        }
        self.cmd(&["--zone=public", "--add-service=dns"])?;
        self.cmd(&["--permanent", "--zone=public", "--add-service=dns"])
            .map(drop)
    }

    fn reload(&self, _: &Host) -> Result<()> {
        self.cmd(&["--reload"]).map(drop)
    }
}

fn ensure_all_served(lab: &Lab, when: &str, hosts: usize) -> Result<()> {
    for machine in [lab.router(), lab.neighbour()] {
        machine.ip("neigh flush all")?;
    }
    let far = Prober::new(lab.clients(), 40, 40);
    let near: Vec<IpAddr> = neighbour_v4(20)
        .into_iter()
        .map(IpAddr::from)
        .chain(neighbour_v6(20).into_iter().map(IpAddr::from))
        .collect();
    let near = Prober::with_clients(lab.neighbour(), near);
    for (prober, who) in [(&far, "clients"), (&near, "machines on the LAN")] {
        let udp = prober.udp()?;
        udp.ensure_answered_once(&format!("{when}: {who} by UDP"))?;
        ensure!(udp.shares().len() == hosts, "{when}: {:?}", udp.shares());
        prober
            .tcp()?
            .ensure_answered_once(&format!("{when}: {who} by TCP"))?;
    }
    Ok(())
}

/// Checks that other machines can resolve the VIPs while the firewall blocks all clients.
fn ensure_clients_blocked(lab: &Lab) -> Result<()> {
    let asking = Prober::new(lab.clients(), 20, 20).watch(Duration::from_millis(200))?;
    lab.wait_until(
        "the router knows where the shared addresses are",
        PATIENCE,
        || {
            let known = lab.router().ip("neigh show nud reachable")?;
            Ok([addr::VIP4.to_string(), addr::VIP6.to_string()]
                .iter()
                .all(|vip| known.contains(vip)))
        },
    )?;
    let log = asking.stop_after_rounds(5)?;
    ensure!(
        log.queries() > 40 && log.unserved().len() == 40,
        "the firewall lets DNS in: {:?}",
        log.shares()
    );
    for vip in [IpAddr::from(addr::VIP4), addr::VIP6.into()] {
        let vip = SocketAddr::new(vip, 53);
        let connected = lab
            .clients()
            .within(|| Ok(TcpStream::connect_timeout(&vip, Duration::from_secs(2))))?;
        ensure!(connected.is_err(), "the firewall lets TCP in to {vip}");
    }
    Ok(())
}

/// Checks that each host responds on its own addresses.
fn ensure_own_addresses(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        for (client, own) in [
            (client_v4(1)[0], IpAddr::from(host.v4())),
            (client_v6(1)[0], IpAddr::from(host.v6())),
        ] {
            let who = fetch_tcp(
                lab.clients(),
                client,
                SocketAddr::new(own, SSH),
                1000,
                PATIENCE,
            )?;
            ensure!(who == host.name(), "{who} answers at {own}");
        }
    }
    Ok(())
}

/// Returns the agent's incarnation and a listing of onemac's tables. The listing includes handles,
/// which change if a table is recreated.
fn tables(host: &Host) -> Result<(u64, String)> {
    let life = host.status()?["incarnation"]
        .as_u64()
        .context("no incarnation in the status")?;
    let list = |family| {
        host.netns().run(
            "nft",
            &["-s", "-t", "-a", "list", "table", family, "onemac"],
        )
    };
    let tables = ["netdev", "inet", "arp"]
        .into_iter()
        .map(list)
        .collect::<Result<String>>()?;
    Ok((life, without_transient_chains(&tables)))
}

/// Checks that a firewall reload leaves onemac's tables unchanged, and that no client gets
/// duplicate replies during it.
fn ensure_reload_is_harmless(
    lab: &Lab,
    host: &Host,
    reload: impl Fn() -> Result<()>,
) -> Result<()> {
    for _ in 0..5 {
        let (life, before) = tables(host)?;
        let asking = Prober::new(lab.clients(), 40, 40).watch(Duration::from_millis(100))?;
        let began = Instant::now();
        reload()?;
        let took = began.elapsed();
        let log = asking.stop()?;
        log.ensure_no_duplicates("during a reload")?;
        eprintln!(
            "{}: a reload took {took:?}; {} of {} queries lost",
            host.name(),
            log.lost(),
            log.queries()
        );
        let (life_after, after) = tables(host)?;
        if life == life_after {
            ensure!(
                before == after,
                "a reload changed the tables from\n{before}\nto\n{after}"
            );
            return Ok(());
        }
        // An agent that was starved of CPU starts a new incarnation and recreates its tables.
        lab.wait_settled()?;
    }
    bail!("{} never stayed as it was for a reload", host.name())
}

/// The config file that [`ensure_doctor_says`] writes on the first host.
const WITH_DNS: &str = "with-dns.yaml";

/// Checks that `onemac doctor` understands this firewall's rules. It must report whether DNS is
/// blocked, and that gossip is allowed.
fn ensure_doctor_says(lab: &Lab, closed: bool) -> Result<()> {
    let host = lab.host(1);
    let mut config = lab.config().clone();
    config.more = "services:\n  - { name: dns, ports: [53], protocols: [udp, tcp] }\n".into();
    let file = host.dir().join(WITH_DNS);
    std::fs::write(&file, config.to_string())?;
    let said = host
        .onemac(&["doctor", &file.display().to_string(), "--host", "h1"])?
        .stdout;
    for protocol in ["udp", "tcp"] {
        let drops = said.contains(&format!(
            "drops every client of dns ({protocol} 53 at {})",
            addr::VIP4
        ));
        ensure!(drops == closed, "{protocol}:\n{said}");
    }
    ensure!(
        said.contains("no firewall rule on this host drops gossip"),
        "{said}"
    );
    Ok(())
}

/// Tests one firewall. While it is closed, no client gets a reply. Once it is open, every client
/// gets exactly one reply, both before and after slices move, and a reload does not affect onemac.
fn ensure_works_behind<F: Firewall>() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    lab.start_nameservers()?;
    let _ssh = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(SSH))
        .collect::<Result<Vec<_>>>()?;
    let firewalls = lab
        .hosts()
        .iter()
        .map(F::close)
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ensure_clients_blocked(&lab)?;
    ensure_doctor_says(&lab, true)?;
    ensure_own_addresses(&lab)?;
    let each = || lab.hosts().iter().zip(&firewalls);
    each().try_for_each(|(host, firewall)| firewall.open(host))?;
    lab.wait_settled()?;
    ensure_doctor_says(&lab, false)?;
    ensure_all_served(&lab, "at the start", 3)?;
    ensure_own_addresses(&lab)?;

    for (host, firewall) in each() {
        ensure_reload_is_harmless(&lab, host, || firewall.reload(host))?;
    }
    lab.wait_settled()?;
    let drain = lab.host(1).onemac(&["drain"])?;
    ensure!(drain.code == 0, "{drain:?}");
    lab.wait_settled()?;
    ensure_all_served(&lab, "after the move", 2)?;
    ensure_own_addresses(&lab)
}

#[test]
#[ignore = "needs root"]
fn works_behind_nft_with_strict_reverse_path_check() -> Result<()> {
    ensure_works_behind::<Nft>()
}

#[test]
#[ignore = "needs root"]
fn works_behind_iptables_with_rpfilter() -> Result<()> {
    ensure_works_behind::<Iptables>()
}

#[test]
#[ignore = "needs root"]
fn works_behind_ufw() -> Result<()> {
    ensure_works_behind::<Ufw>()
}

#[test]
#[ignore = "needs root"]
fn works_behind_firewalld() -> Result<()> {
    ensure_works_behind::<Firewalld>()
}

#[test]
#[ignore = "needs root"]
fn works_with_strict_rp_filter() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    for host in lab.hosts() {
        host.netns().sysctl(&[
            ("net.ipv4.conf.all.rp_filter", "1"),
            ("net.ipv4.conf.default.rp_filter", "1"),
            ("net.ipv4.conf.eth0.rp_filter", "1"),
        ])?;
    }
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ensure_all_served(&lab, "at the start", 3)?;
    let drain = lab.host(1).onemac(&["drain"])?;
    ensure!(drain.code == 0, "{drain:?}");
    lab.wait_settled()?;
    ensure_all_served(&lab, "after the move", 2)
}

const PORT: u16 = DockerContainer::PORT;

fn docker(services: &str) -> Result<(Lab, Vec<DockerContainer>)> {
    let mut plan = Plan::hosts(3).lease("3s");
    services.clone_into(&mut plan.config.more);
    let lab = Lab::build(&plan)?;
    let servers = lab
        .hosts()
        .iter()
        .map(|host| DockerContainer::start(&lab, host))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok((lab, servers))
}

/// Checks that all hosts serve clients through the published ports, before and after a move.
fn ensure_published(lab: &Lab, ask: impl Fn(IpAddr, SocketAddr) -> Result<String>) -> Result<()> {
    let everybody = || -> Result<BTreeSet<String>> {
        let vip = SocketAddr::new(addr::VIP4.into(), PORT);
        client_v4(24)
            .into_iter()
            .map(|client| ask(client, vip).with_context(|| client.to_string()))
            .collect()
    };
    let who = everybody()?;
    ensure!(who.len() == 3, "served by {who:?}");
    let drain = lab.host(1).onemac(&["drain"])?;
    ensure!(drain.code == 0, "{drain:?}");
    lab.wait_settled()?;
    let who = everybody()?;
    ensure!(
        who.len() == 2 && !who.contains("h1"),
        "after the move served by {who:?}"
    );
    // The drained host still responds on its own address.
    let who = ask(
        client_v4(1)[0],
        SocketAddr::new(lab.host(1).v4().into(), PORT),
    )?;
    ensure!(who == "h1", "{who}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn docker_published_port_is_served_on_vip() -> Result<()> {
    let (lab, _servers) = docker("")?;
    ensure_published(&lab, |client, server| {
        fetch_tcp(lab.clients(), client, server, 20_000, PATIENCE)
    })
}

#[test]
#[ignore = "needs root"]
fn docker_published_udp_port_is_served_on_vip() -> Result<()> {
    let (lab, _servers) = docker("services:\n  - { name: app, ports: [9000] }\n")?;
    ensure_published(&lab, |client, server| {
        query_udp(lab.clients(), client, server, 50, PATIENCE).map(|(who, _)| who)
    })
}

/// When rules on one host drop a service's traffic, every host reports it.
#[test]
#[ignore = "needs root"]
fn all_hosts_report_rules_that_drop_service_traffic() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more = "services:\n  - { name: app, ports: [9000], protocols: [udp] }\n  - { name: ssh, ports: [22] }\n"
        .into();
    let lab = Lab::start(&plan)?;
    let _server = lab.host(1).start_server(9000)?;
    let wait_named = |words: &str| {
        lab.wait_until(&format!("all hosts warn: {words}"), PATIENCE, || {
            for host in lab.hosts() {
                let status = host.status()?;
                ensure!(
                    warning_says(&status, "firewall-drops-traffic", words),
                    "{}: {}",
                    host.name(),
                    status["warnings"]
                );
            }
            Ok(true)
        })
    };
    let input = "table inet closed { chain input { type filter hook input priority filter; udp dport \
                 9000 drop; }; }";
    lab.host(1).netns().run("nft", &[input])?;
    wait_named("drops every client of app")?;
    let rules = "table inet out { chain output { type filter hook output priority filter; policy \
                 drop; oif lo accept; meta l4proto { tcp, icmp, ipv6-icmp } accept; udp dport \
                 7946 accept; udp sport 9000 accept; }; }";
    lab.host(1)
        .netns()
        .run("nft", &["delete table inet closed"])?;
    lab.host(1).netns().run("nft", &[rules])?;
    wait_named("drops the replies to clients of udp 53").map(drop)
}
