//! Verifies the server settings in docs/how-to/nameservers.md. Each of Debian's
//! nameservers runs on three hosts with the configuration from that page, and is queried both
//! through the VIPs and on the hosts' own addresses.

mod drop_in;
mod generated_check;
mod guide;
mod many_zones;
mod missed_change;
mod notified_vip;
mod page;
mod primary;
mod program;
mod suite;

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use onemac_test_env::{
    FatalError, Host, Lab, Netns, PATIENCE, Plan, Process, addr, client_v4, client_v6,
    neighbour_v4, neighbour_v6, run,
};
use serde_json::Value;

use primary::{DownstreamSecondary, Primary};
use program::{BIND, KNOT, NSD, Nameserver, POWERDNS, UNBOUND};
use suite::Query;

/// Conntrack timeouts, in seconds, that are long enough to keep entries until the test reads them.
const CONNTRACK_TIMEOUTS: &[(&str, &str)] = &[
    ("net.netfilter.nf_conntrack_udp_timeout", "3600"),
    ("net.netfilter.nf_conntrack_udp_timeout_stream", "3600"),
    ("net.netfilter.nf_conntrack_tcp_timeout_time_wait", "3600"),
];
/// Number of clients of each family that each host serves.
const CLIENTS: usize = 2;
/// Number of times a host is drained and resumed.
const MOVES: usize = 2;

#[test]
#[ignore = "needs root"]
fn knot_works_with_guide_config() -> Result<()> {
    test_nameserver(&KNOT)
}

#[test]
#[ignore = "needs root"]
fn nsd_works_with_guide_config() -> Result<()> {
    test_nameserver(&NSD)
}

#[test]
#[ignore = "needs root"]
fn bind_works_with_guide_config() -> Result<()> {
    test_nameserver(&BIND)
}

#[test]
#[ignore = "needs root"]
fn powerdns_works_with_guide_config() -> Result<()> {
    test_nameserver(&POWERDNS)
}

#[test]
#[ignore = "needs root"]
fn unbound_works_with_guide_config() -> Result<()> {
    test_nameserver(&UNBOUND)
}

fn test_nameserver(program: &Nameserver) -> Result<()> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.more = format!("{}\n", page::block("/etc/onemac/cluster.yaml")?);
    let lab = Lab::build(&plan)?;
    run_checks(&lab, program).inspect_err(|_| {
        for host in lab.hosts() {
            eprintln!("---- {}: {}", host.name(), program.log(host));
        }
    })
}

fn run_checks(lab: &Lab, program: &Nameserver) -> Result<()> {
    for host in lab.hosts() {
        host.netns().sysctl(CONNTRACK_TIMEOUTS)?;
        host.netns().sysctl(program.sysctls)?;
    }
    let primary = Primary::start(lab)?;
    let onward = DownstreamSecondary::listen(lab)?;
    let tls = certificate(lab)?;
    // Start the servers before the agents, while the VIPs do not exist yet.
    let start = |size: &str| {
        lab.hosts()
            .iter()
            .map(|host| program.start(host, &tls, size))
            .collect::<Result<Vec<_>>>()
    };
    let servers = start("1232")?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let trial = Trial::new(lab, program)?;
    trial.wait_until_served("the agents have started")?;
    trial.same_answers(&suite::standard_queries(
        program.tls.then(|| tls.join("tls.pem")).as_deref(),
    ))?;
    trial.same_counts()?;
    trial.untracked()?;
    if program.cookies {
        trial.cookies()?;
    }
    if program.transfers {
        trial.transfers()?;
        trial.notifies(&primary)?;
        onward.ensure_from_own_addresses(lab)?;
    }
    // Restarting the agent removes the VIPs and adds them again.
    lab.host(1).stop_agent()?;
    lab.host(1).start_agent()?;
    lab.wait_settled()?;
    trial.wait_until_served("an agent has stopped and started")?;
    // Restart the servers while the agents are running, this time allowing large UDP responses.
    for (host, server) in lab.hosts().iter().zip(servers) {
        program::stop(host, server)?;
    }
    let _servers: Vec<Process> = start("4096")?;
    trial.wait_until_served("the servers have started anew")?;
    trial.same_answers(&suite::fragmented_queries())?;
    trial.through_moves()
}

/// Creates one certificate that all hosts share.
fn certificate(lab: &Lab) -> Result<PathBuf> {
    let dir = lab.dir().join("tls");
    fs::create_dir_all(&dir)?;
    let (key, certificate) = (
        dir.join("tls.key").display().to_string(),
        dir.join("tls.pem").display().to_string(),
    );
    let name = [
        "-subj",
        "/CN=ns.example.org",
        "-addext",
        "subjectAltName=DNS:ns.example.org",
    ];
    let kind = [
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "30",
    ];
    run(
        "openssl",
        &[&kind[..], &name, &["-keyout", &key, "-out", &certificate]].concat(),
    )?;
    Ok(dir)
}

/// A client address and the host that owns it.
struct Client<'a> {
    address: IpAddr,
    host: &'a Host,
}

impl Client<'_> {
    fn vip(&self) -> IpAddr {
        if self.address.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        }
    }

    /// Returns the own address of the host that serves this client.
    fn own(&self) -> IpAddr {
        own(self.host, self.address)
    }
}

/// Returns the host's own address in the same family as `like`.
fn own(host: &Host, like: IpAddr) -> IpAddr {
    if like.is_ipv4() {
        host.v4().into()
    } else {
        host.v6().into()
    }
}

struct Trial<'a> {
    lab: &'a Lab,
    program: &'a Nameserver,
    /// Remote clients, and LAN machines that may transfer the zone. Both lists cover every host and
    /// address family.
    clients: Vec<Client<'a>>,
    secondaries: Vec<Client<'a>>,
}

impl<'a> Trial<'a> {
    fn new(lab: &'a Lab, program: &'a Nameserver) -> Result<Self> {
        let near6 = neighbour_v6(50).into_iter().map(IpAddr::from).collect();
        let near4 = neighbour_v4(50).into_iter().map(IpAddr::from).collect();
        let of_both = |four, six, each| {
            Ok::<_, anyhow::Error>([
                clients_per_host(lab, four, each)?,
                clients_per_host(lab, six, each)?,
            ])
        };
        Ok(Self {
            lab,
            program,
            clients: of_both(client_v4(100), client_v6(100), CLIENTS)?
                .into_iter()
                .flatten()
                .collect(),
            secondaries: of_both(near4, near6, 1)?.into_iter().flatten().collect(),
        })
    }

    /// Waits until every client gets responses through the VIPs.
    fn wait_until_served(&self, when: &str) -> Result<()> {
        self.lab
            .wait_until(&format!("answers after {when}"), PATIENCE, || {
                for client in &self.clients {
                    self.query(client, client.vip(), &suite::basic_queries())?;
                    self.query(client, client.own(), &suite::basic_queries())?;
                }
                Ok(true)
            })
            .map(drop)
    }

    fn query(
        &self,
        client: &Client,
        server: IpAddr,
        questions: &[Query],
    ) -> Result<Vec<suite::Response>> {
        let answers = suite::send_queries(self.lab.clients(), client.address, server, questions)
            .with_context(|| format!("{}, {}", self.program.name, client.host.name()))?;
        for answer in &answers {
            ensure!(
                answer.who == client.host.name(),
                "{} is {}'s: {answer:?}",
                client.address,
                client.host.name()
            );
        }
        Ok(answers)
    }

    /// Checks that all clients get the same responses, both from the VIP and from their host's own
    /// address.
    fn same_answers(&self, questions: &[Query]) -> Result<()> {
        let mut first: Option<Vec<suite::Response>> = None;
        for client in &self.clients {
            for server in [client.vip(), client.own()] {
                let answers = self.query(client, server, questions)?;
                let like = first.get_or_insert_with(|| answers.clone());
                for (answer, like) in answers.iter().zip(like) {
                    let (mut answer, mut like) = (answer.clone(), like.clone());
                    // These fields differ from server to server.
                    (answer.who, like.who) = Default::default();
                    (answer.bytes, like.bytes) = (answer.bytes.max(1), answer.bytes.max(1));
                    ensure!(
                        answer == like,
                        "{}: {server} told {}\n{answer:?}\nothers\n{like:?}",
                        self.program.name,
                        client.address
                    );
                }
            }
        }
        Ok(())
    }

    /// Checks that dnsperf counts the same response codes on the VIP and on the host's own address.
    fn same_counts(&self) -> Result<()> {
        let file = self.lab.dir().join("dnsperf.queries");
        fs::write(
            &file,
            "www.example.org A\nexample.org SOA\nnone.example.org A\nbig.example.org TXT\n",
        )?;
        for client in &self.clients {
            for server in [client.vip(), client.own()] {
                let (from, at, file) = (
                    client.address.to_string(),
                    server.to_string(),
                    file.display().to_string(),
                );
                let text = self.lab.clients().run(
                    "dnsperf",
                    &["-s", &at, "-a", &from, "-d", &file, "-n", "5", "-q", "10"],
                )?;
                let has = |what: &str| {
                    text.split_whitespace()
                        .collect::<Vec<_>>()
                        .join(" ")
                        .contains(what)
                };
                ensure!(
                    has("Queries completed: 20 (100.00%)")
                        && has("NOERROR 15 (75.00%), NXDOMAIN 5 (25.00%)"),
                    "{}: {at}, asked by {from}: {text}",
                    self.program.name
                );
            }
        }
        Ok(())
    }

    /// Checks that UDP queries to the VIPs have left no conntrack entry on any host. There must be
    /// entries for TCP queries, for all queries to the hosts' own addresses, and for a resolver's
    /// upstream queries.
    fn untracked(&self) -> Result<()> {
        for host in self.lab.hosts() {
            let entries = host.netns().run("conntrack", &["-L"])?;
            let of = |kind: &str, to: IpAddr| {
                let to = format!(" dst={to} ");
                entries.lines().any(|line| {
                    line.starts_with(kind)
                        && line
                            .split("dport=53 ")
                            .next()
                            .is_some_and(|first| first.contains(&to))
                })
            };
            for (shared, own) in [
                (addr::VIP4.into(), host.v4().into()),
                (addr::VIP6.into(), IpAddr::from(host.v6())),
            ] {
                let right = [
                    of("udp", shared),
                    of("tcp", shared),
                    of("udp", own),
                    of("tcp", own),
                ] == [false, true, true, true];
                ensure!(right, "{}: {entries}", host.name());
            }
            let asked = of("udp", addr::NEIGHBOUR4.into()) || of("udp", addr::NEIGHBOUR6.into());
            ensure!(
                self.program.transfers || asked,
                "{}: {entries}",
                host.name()
            );
        }
        Ok(())
    }

    /// Checks that all hosts share a DNS cookie secret. Within the same second they give a client
    /// the same cookie, and each accepts the others' cookies.
    fn cookies(&self) -> Result<()> {
        let Client { address, .. } = self.clients[0];
        let clients = self.lab.clients();
        let ask = |host: usize, cookie: &str| {
            suite::query_with_cookie(clients, address, own(self.lab.host(host), address), cookie)
        };
        for other in [2, 3] {
            self.lab.wait_until(
                "two hosts to make a cookie in the same second",
                PATIENCE,
                || {
                    let [one, two] = [
                        ask(1, "0011223344556677")?.cookie,
                        ask(other, "0011223344556677")?.cookie,
                    ];
                    ensure!(
                        one.len() == 48 && two.len() == 48,
                        "no server cookies: {one:?}, {two:?}"
                    );
                    // The layout is 8 bytes of client cookie, 4 of version and reserved, 4 of
                    // timestamp and 8 of hash (RFC 9018, section 4).
                    let same_second = one[24..32] == two[24..32];
                    if same_second && one != two {
                        return Err(FatalError(format!(
                            "cookies of h1 and h{other} differ: {one}, {two}"
                        ))
                        .into());
                    }
                    Ok(same_second)
                },
            )?;
            let of_one = ask(1, "0011223344556677")?.cookie;
            let answer = ask(other, &of_one)?;
            ensure!(
                answer.status == "NOERROR",
                "h{other} does not take the cookie of h1: {answer:?}"
            );
        }
        Ok(())
    }

    /// Checks that secondaries served by each host get the same complete zone from the VIP as from
    /// the primary.
    fn transfers(&self) -> Result<()> {
        let lan: &Netns = self.lab.neighbour();
        let zone = suite::transfer(lan, addr::NEIGHBOUR4.into(), addr::NEIGHBOUR4.into())?;
        for secondary in &self.secondaries {
            for server in [secondary.vip(), secondary.own()] {
                let copy = suite::transfer(lan, secondary.address, server)?;
                ensure!(
                    copy == zone,
                    "{}: {server} gave\n{copy:#?}\ninstead of\n{zone:#?}",
                    self.program.name
                );
            }
        }
        Ok(())
    }

    /// Checks that clients are served while a host is drained and resumed. This covers fragmented
    /// signed responses, 64 KiB responses over TCP, zone transfers and NOTIFY messages.
    fn through_moves(&self) -> Result<()> {
        let moved = self.lab.host(2);
        let (over, lan) = (AtomicBool::new(false), self.lab.neighbour());
        let zone = || suite::transfer(lan, addr::NEIGHBOUR4.into(), addr::NEIGHBOUR4.into());
        let zone = self.program.transfers.then(zone).transpose()?;
        thread::scope(|scope| {
            let moves = scope.spawn(|| {
                let there_and_back = || {
                    for command in ["drain", "resume"].repeat(MOVES) {
                        let told = moved.onemac(&[command])?;
                        ensure!(told.code == 0, "{command}: {told:?}");
                        self.lab.wait_settled()?;
                    }
                    Ok(())
                };
                let result = there_and_back();
                over.store(true, Ordering::Relaxed);
                result
            });
            let mut rounds = 0;
            // Keep sending until the moves finish, so that some requests overlap with the last one.
            while !over.load(Ordering::Relaxed) || rounds == 0 {
                for client in clients_on_host(&self.clients, moved) {
                    suite::send_queries(
                        self.lab.clients(),
                        client.address,
                        client.vip(),
                        &suite::large_queries(),
                    )
                    .with_context(|| format!("{}, while slices move", self.program.name))?;
                }
                for secondary in
                    clients_on_host(&self.secondaries, moved).filter(|_| zone.is_some())
                {
                    let copy = suite::transfer(lan, secondary.address, secondary.vip())?;
                    ensure!(
                        Some(&copy) == zone.as_ref(),
                        "{}: another zone: {copy:#?}",
                        self.program.name
                    );
                }
                if zone.is_some() {
                    suite::notify(lan, addr::NEIGHBOUR4.into(), addr::VIP4.into())?;
                }
                rounds += 1;
            }
            moves.join().map_err(|_| anyhow!("the moves panicked"))?
        })
    }

    /// Checks that a NOTIFY to the VIP reaches only one host, because the service has no DNS check,
    /// and that sending one to each host's own address updates them all.
    fn notifies(&self, primary: &Primary) -> Result<()> {
        let (lan, from) = (self.lab.neighbour(), IpAddr::from(addr::NEIGHBOUR4));
        let serial = |host: &Host| suite::serial(lan, from, host.v4().into());
        let owner = owner(self.lab, from)?;
        primary.change(2)?;
        suite::notify(lan, from, addr::VIP4.into())?;
        self.lab
            .wait_until("the notified host to have the new zone", PATIENCE, || {
                Ok(serial(owner)? == Some(2))
            })?;
        for host in self
            .lab
            .hosts()
            .iter()
            .filter(|host| host.name() != owner.name())
        {
            ensure!(
                serial(host)? == Some(1),
                "{}: {} was notified too",
                self.program.name,
                host.name()
            );
            suite::notify(lan, from, host.v4().into())?;
        }
        self.lab
            .wait_until("all hosts to have the new zone", PATIENCE, || {
                for host in self.lab.hosts() {
                    ensure!(serial(host)? == Some(2), "{} has not", host.name());
                }
                Ok(true)
            })
            .map(drop)
    }
}

/// Returns the host that owns a client in the service `dns`.
fn owner(lab: &Lab, client: IpAddr) -> Result<&Host> {
    let told = lab
        .host(1)
        .onemac(&["owner", &client.to_string(), "--service", "dns", "--json"])?;
    let told: Value = serde_json::from_str(&told.stdout).with_context(|| format!("{told:?}"))?;
    lab.host_named(told["owner"].as_str().context("nobody")?)
}

fn clients_on_host<'c>(
    clients: &'c [Client<'_>],
    host: &Host,
) -> impl Iterator<Item = &'c Client<'c>> {
    clients
        .iter()
        .filter(move |client| client.host.name() == host.name())
}

/// Returns the first `each` candidates that belong to each host.
fn clients_per_host(lab: &Lab, candidates: Vec<IpAddr>, each: usize) -> Result<Vec<Client<'_>>> {
    let mut chosen: Vec<Client> = Vec::new();
    for address in candidates {
        let host = owner(lab, address)?;
        if chosen
            .iter()
            .filter(|client| client.host.name() == host.name())
            .count()
            < each
        {
            chosen.push(Client { address, host });
        }
        if chosen.len() == each * lab.hosts().len() {
            return Ok(chosen);
        }
    }
    anyhow::bail!("too few clients of some host")
}
