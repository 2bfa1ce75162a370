//! A cluster of nameservers that never fails over within a test, and its clients.
//!
//! The lease lasts a minute, and a service needs a hundred failed checks to become unhealthy. While
//! the view stays the same, an answer for another host's client can therefore only be an early one.
//!
//! A busy machine can make a host doubt a healthy peer for a moment. The tests therefore wait for
//! what must happen, and check at once only what no such doubt can cause.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::{Lookup, Outcome, Prober};
use onemac_test_env::faults::pair::drop_at_switch;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, client_v4, client_v6, poll_until};
use serde_json::Value;

const HEARTBEAT: Duration = Duration::from_millis(200);
/// Twice the time after which a silent peer is in doubt.
pub const PAST_DOUBT: Duration = HEARTBEAT.saturating_mul(5);
/// How long a client waits for a reply that may not come.
pub const SILENCE: Duration = Duration::from_millis(500);
/// How long it goes on listening for a second reply.
const LINGER: Duration = Duration::from_millis(100);
const CLIENTS_PER_HOST: u16 = 8;

/// `keys` are further keys of the service, each followed by a comma. Fragments belong to `default`,
/// which follows it so that a client has only one owner.
pub fn plan(hosts: u8, keys: &str) -> Plan {
    let mut plan = Plan::hosts(hosts).lease("60s");
    plan.config.heartbeat = Some(format!("{}ms", HEARTBEAT.as_millis()));
    plan.config.more = format!(
        "services: [{{ name: dns, ports: [53], protocols: [udp, tcp], {keys} \
         check: {{ type: dns, query: example.org, record: TXT, timeout: 3s, fall: 100 }} }}, \
         {{ name: default, follows: dns }}]\n"
    );
    plan
}

pub struct Cluster {
    pub lab: Lab,
    /// The host that owns each client.
    pub owners: BTreeMap<IpAddr, String>,
}

impl Cluster {
    pub fn start(lab: Lab) -> Result<Self> {
        // A rate limit would hide a "port unreachable" that the agent should have prevented.
        for host in lab.hosts() {
            host.netns().sysctl(&[
                ("net.ipv4.icmp_ratemask", "0"),
                ("net.ipv6.icmp.ratelimit", "0"),
            ])?;
        }
        lab.start_nameservers()?;
        lab.start_agents()?;
        lab.wait_passing("dns")?;

        let mut cluster = Self {
            lab,
            owners: BTreeMap::new(),
        };
        cluster.find_owners()?;

        for host in cluster.lab.hosts() {
            let clients = cluster.clients_of(host);
            let has_both_versions =
                clients.iter().any(IpAddr::is_ipv4) && clients.iter().any(IpAddr::is_ipv6);
            ensure!(has_both_versions, "{} has only {clients:?}", host.name());
        }
        Ok(cluster)
    }

    /// Runs a command that may move slices.
    pub fn command(&mut self, host: usize, arguments: &[&str]) -> Result<()> {
        let output = self.lab.host(host).onemac(arguments)?;
        ensure!(output.code == 0, "{output:?}");

        self.lab.wait_passing("dns")?;
        self.find_owners()
    }

    /// Sends the clients' queries over TCP, which no host answers early. It tries again if slices
    /// move meanwhile, as they may after a command has returned.
    fn find_owners(&mut self) -> Result<()> {
        let prober = Prober::with_clients(self.lab.clients(), self.clients());
        let mut owners = BTreeMap::new();
        self.lab
            .wait_until("an owner for each client", PATIENCE, || {
                let before = self.ownership()?;
                for log in prober.tcp()?.clients {
                    let owner = log.server().context("a client got no answer")?;
                    owners.insert(log.client, owner.to_string());
                }

                self.lab.wait_settled()?;
                Ok(self.ownership()? == before)
            })?;

        self.owners = owners;
        self.wait_for_owners()
    }

    fn clients(&self) -> Vec<IpAddr> {
        let count = CLIENTS_PER_HOST * self.lab.hosts().len() as u16;
        [client_v4(count), client_v6(count)].concat()
    }

    pub fn clients_of(&self, host: &Host) -> Vec<IpAddr> {
        let clients = self.owners.keys().copied();
        clients.filter(|it| self.owns(host, *it)).collect()
    }

    pub fn owns(&self, host: &Host, client: IpAddr) -> bool {
        self.owners[&client] == host.name()
    }

    /// Drops a host's heartbeats and replies. It still resolves addresses, so that the router does
    /// not lose the VIPs before the lease ends.
    pub fn silence(&self, host: &Host) -> Result<()> {
        for frames in ["ether type 0x88b5", "meta l4proto { udp, tcp }"] {
            drop_at_switch(&self.lab, &format!("iifname {} {frames}", host.port()))?;
        }
        Ok(())
    }

    /// Kills a host's server after one more passed check. The agent learns the server's sockets
    /// only some time after the first.
    pub fn kill_nameserver(&self, host: &Host) -> Result<()> {
        let passed = || {
            let count = host.status()?["counters"]["checks"]["dns"]["passed"].as_u64();
            count.context("no count of passed checks")
        };
        let before = passed()?;
        self.lab
            .wait_until("a passed check", PATIENCE, || Ok(passed()? > before))?;

        host.kill_nameserver();
        Ok(())
    }

    /// Sends one query from every client.
    pub fn round(&self) -> Result<BTreeMap<IpAddr, Outcome>> {
        let clients = self.clients();
        let send = || clients.iter().copied().map(Lookup::send).collect();
        let mut lookups: Vec<Lookup> = self.lab.clients().within(send)?;
        let mut read =
            || -> Result<Vec<Outcome>> { lookups.iter_mut().map(Lookup::outcome).collect() };

        // Queries without a reply are a result too.
        let _ = poll_until(SILENCE, || Ok(!read()?.iter().any(Outcome::is_silent)));
        sleep(LINGER);
        Ok(clients.into_iter().zip(read()?).collect())
    }

    /// Waits for a round in which every client's outcome is as expected.
    pub fn wait_for(
        &self,
        what: &str,
        is_expected: impl Fn(IpAddr, &Outcome) -> bool,
    ) -> Result<()> {
        self.lab.wait_until(what, PATIENCE, || {
            for (client, outcome) in self.round()? {
                let owner = &self.owners[&client];
                ensure!(
                    is_expected(client, &outcome),
                    "{client} of {owner} got {outcome:?}"
                );
            }
            Ok(true)
        })?;
        Ok(())
    }

    /// Waits until every client gets one answer, and those of the failed host from another host.
    pub fn wait_for_early_answers(&self, failed: &Host) -> Result<()> {
        let what = format!("early answers for {}", failed.name());
        self.wait_for(&what, |_, outcome| {
            outcome.is_answered() && outcome.hosts.len() == 1 && outcome.hosts != [failed.name()]
        })
    }

    /// Waits until every client is answered by its owner alone.
    pub fn wait_for_owners(&self) -> Result<()> {
        self.wait_for("answers from the owners alone", |client, outcome| {
            outcome.is_answered() && outcome.hosts == [self.owners[&client].as_str()]
        })
    }

    /// Runs `faults`, and checks that no slice has moved meanwhile.
    pub fn without_failover(&self, faults: impl FnOnce() -> Result<()>) -> Result<()> {
        let before = self.ownership()?;
        faults()?;

        let after = self.ownership()?;
        ensure!(after == before, "{before:?} has become {after:?}");
        Ok(())
    }

    /// Returns each host's view and the number of slices that it owns.
    fn ownership(&self) -> Result<Vec<[Value; 2]>> {
        let of_host = |host: &Host| {
            let mut status = host.status()?;
            let view = status["view"]["id"].take();
            Ok([view, status["services"][0]["owned"].take()])
        };
        self.lab.hosts().iter().map(of_host).collect()
    }
}

/// Returns the value of the metric that counts a host's early takeovers.
pub fn early_takeovers(host: &Host) -> Result<f64> {
    let metrics = host.onemac(&["metrics"])?.stdout;
    let mut lines = metrics.lines();
    let line = lines.find(|line| line.starts_with("onemac_early_takeovers_total{"));

    let value = line.and_then(|line| line.rsplit(' ').next());
    Ok(value.context("the metric is missing")?.parse()?)
}
