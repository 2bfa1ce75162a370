//! Tests that clients keep their real servers when the servers change, and slices move afterwards.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_director::replication::briefing::MAX_WAIT;
use onemac_test_env::{
    Direction, Host, Lab, PATIENCE, Plan, RealServer, Server, TrafficClass, addr, client_v4,
    client_v6,
};
use socket2::{Domain, Socket, Type};

use super::changed_servers::{ON_LAN, PORT, Reader, connect, fetch_all, service, start};

/// The addresses of s1 and of s2.
const S1: [&str; 2] = [ON_LAN[0], "2001:db8:0:1::2:1"];
const S2: [&str; 2] = [ON_LAN[1], "2001:db8:0:1::2:2"];
/// Number of clients for each IP version.
const CLIENTS: u16 = 30;

struct Site {
    lab: Lab,
    _machines: Vec<RealServer>,
    _servers: Vec<Server>,
}

impl Site {
    fn start(hosts: u8, keys: &str) -> Result<Self> {
        let services =
            [service(PORT, keys, &[S1, S2].concat()).replace("timeout: 500ms", "timeout: 3s")];
        let (lab, _machines, _servers) = start(Plan::hosts(hosts), &services, 2)?;
        let site = Site {
            lab,
            _machines,
            _servers,
        };
        site.wait_all_serve()?;
        Ok(site)
    }

    fn wait_all_serve(&self) -> Result<()> {
        for host in self.lab.hosts() {
            self.wait_serves(host, true)?;
        }
        self.lab.wait_settled().map(drop)
    }

    fn wait_serves(&self, host: &Host, serves: bool) -> Result<()> {
        self.lab.wait_until("the slices to move", PATIENCE, || {
            let status = service_status(host)?;
            Ok((status["owned"] != 0) == serves && status["unsettled"] == 0)
        })?;
        Ok(())
    }

    /// Runs `onemac backend` for each of a machine's addresses, and waits for every director.
    fn backend(&self, command: &[&str], machine: [&str; 2]) -> Result<()> {
        for address in machine {
            run(
                self.lab.host(1),
                &[&["backend"], command, &[address]].concat(),
            )?;
        }

        let weight = u8::from(command == ["resume"]);
        for host in self.lab.hosts() {
            self.lab.wait_until("the change to arrive", PATIENCE, || {
                let status = service_status(host)?;
                let mut servers = status["backends"].as_array().into_iter().flatten();
                Ok(servers
                    .any(|server| server["address"] == machine[1] && server["weight"] == weight))
            })?;
        }
        Ok(())
    }

    /// Waits until the maps of every director have `count` keys, all with the same server.
    fn wait_shared(&self, maps: &[&str], count: usize) -> Result<()> {
        self.lab
            .wait_until("the directors to agree", PATIENCE, || {
                for host in self.lab.hosts() {
                    let elements = elements(host, maps)?;
                    let servers: BTreeSet<_> = elements.iter().map(|(_, server)| server).collect();
                    ensure!(
                        elements.len() == count && servers.len() == 1,
                        "{}: {elements:?}",
                        host.name()
                    );
                }
                Ok(true)
            })?;
        Ok(())
    }

    fn drain_in_turn(&self, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        for host in self.lab.hosts() {
            run(host, &["drain"])?;
            self.wait_serves(host, false)?;
            check()?;
            run(host, &["resume"])?;
            self.wait_all_serve()?;
        }
        check()
    }

    /// Connects from a fixed source port. Closing resets the connection, which frees the port.
    fn connect_from_fixed_port(&self, client: IpAddr) -> Result<Reader> {
        let vip: IpAddr = if client.is_ipv4() {
            addr::VIP4.into()
        } else {
            addr::VIP6.into()
        };
        let source = SocketAddr::new(client, 20_000);
        let socket = self.lab.clients().within(|| {
            Ok(Socket::new(
                Domain::for_address(source),
                Type::STREAM,
                None,
            )?)
        })?;
        socket.set_linger(Some(Duration::ZERO))?;
        socket.set_read_timeout(Some(PATIENCE))?;
        socket.bind(&source.into())?;
        socket.connect_timeout(&SocketAddr::new(vip, PORT).into(), PATIENCE)?;

        let mut connection = BufReader::new(TcpStream::from(socket));
        let mut server = String::new();
        connection.read_line(&mut server)?;
        Ok(Reader {
            client,
            server: server.trim().into(),
            connection,
        })
    }

    /// Connects all clients, retrying until the rules send them to this machine alone.
    fn connect_to(&self, machine: &str) -> Result<Vec<Reader>> {
        let mut readers = Vec::new();
        self.lab
            .wait_until("all clients to have one server", PATIENCE, || {
                readers.clear();
                for client in [client_v4(CLIENTS), client_v6(CLIENTS)].concat() {
                    readers.push(self.connect_from_fixed_port(client)?);
                }
                Ok(readers.iter().all(|reader| reader.server == machine))
            })?;
        Ok(readers)
    }

    /// Returns connections to s1, whereas the hash now selects s2 for all clients.
    fn connect_and_switch_servers(&self) -> Result<Vec<Reader>> {
        self.backend(&["drain"], S2)?;
        let readers = self.connect_to("s1")?;
        self.backend(&["resume"], S2)?;
        self.backend(&["drain"], S1)?;

        self.wait_connections_shared()?;
        Ok(readers)
    }

    /// Makes the switch drop IP fragments, and gossip that an IPv6 MTU of 1280 would fragment.
    /// Datagrams to the VIP are delivery probes, which are large on purpose.
    fn drop_fragments(&self) -> Result<()> {
        for host in self.lab.hosts() {
            let port = host.name();
            let rules = format!(
                "table netdev small {{ chain from_{port} {{ type filter hook ingress device {port} \
                 priority 0; ip frag-off & 0x1fff != 0 drop; ip daddr != {} udp dport 7946 \
                 udp length > 1240 drop; }}; }}",
                addr::VIP4
            );
            self.lab.switch().netns().run("nft", &[&rules])?;
        }
        Ok(())
    }

    /// Counts the hashes of changes that h1 sends, and the parts of its peer messages. The offsets
    /// are those of the datagram's kind and the message's variant.
    fn count_hashes_and_parts(&self) -> Result<()> {
        let rules = "table netdev count { counter hashes {}; counter parts {}; chain from_h1 { \
                     type filter hook ingress device h1 priority 0; udp dport 7946 @th,64,8 3 \
                     @th,400,8 14 counter name hashes; udp dport 7946 @th,64,8 3 @th,400,16 0x0d01 \
                     counter name parts; }; }";
        self.lab.switch().netns().run("nft", &[rules]).map(drop)
    }

    fn counted(&self, name: &str) -> Result<u64> {
        let arguments = ["list", "counter", "netdev", "count", name];
        let listing = self.lab.switch().netns().run("nft", &arguments)?;
        let mut words = listing.split_whitespace();
        words.find(|word| *word == "packets");
        Ok(words.next().context("no packet count")?.parse()?)
    }

    fn wait_connections_shared(&self) -> Result<()> {
        self.wait_shared(&["flows4", "inherited_flows4"], CLIENTS.into())?;
        self.wait_shared(&["flows6", "inherited_flows6"], CLIENTS.into())
    }

    /// Pulls a director's cable, and waits until the survivor has all slices.
    fn unplug(&self, director: &Host, survivor: &Host) -> Result<()> {
        director.set_cable(false)?;
        self.lab.wait_until("the takeover", PATIENCE, || {
            Ok(service_status(survivor)?["owned"] == self.lab.config().slices)
        })?;
        Ok(())
    }
}

fn run(host: &Host, arguments: &[&str]) -> Result<()> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(())
}

fn service_status(host: &Host) -> Result<serde_json::Value> {
    let status = host.status()?;
    let mut services = status["services"].as_array().into_iter().flatten();
    services
        .find(|service| service["name"] != "default")
        .cloned()
        .context("no service")
}

/// Returns the keys and servers in these maps.
fn elements(host: &Host, maps: &[&str]) -> Result<BTreeSet<(String, String)>> {
    let mut elements = BTreeSet::new();
    for map in maps {
        let listing = host
            .netns()
            .run("nft", &["list", "map", "netdev", "onemac", map])?;
        let (_, body) = listing.split_once("elements = {").unwrap_or_default();

        for (start, end) in body
            .split(',')
            .filter_map(|element| element.split_once(" : "))
        {
            let key = start
                .split_whitespace()
                .take_while(|word| !["timeout", "expires"].contains(word));
            elements.insert((key.collect(), end.split_whitespace().take(1).collect()));
        }
    }
    Ok(elements)
}

#[test]
#[ignore = "needs root"]
fn idle_connections_survive_restarts_and_rolling_reboots() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let mut readers = site.connect_and_switch_servers()?;

    for (rebooted, restarted) in [(1, 2), (2, 1)] {
        let host = site.lab.host(rebooted);
        host.power_off()?;
        site.lab.wait_settled()?;
        run(site.lab.host(restarted), &["restart"])?;

        host.boot()?;
        host.start_agent()?;
        site.wait_all_serve()?;
    }
    fetch_all(&mut readers, 10)
}

#[test]
#[ignore = "needs root"]
fn connections_are_shared_after_the_count_has_crashed() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let host = site.lab.host(1);
    let threads = ["director-count", "overflow"];
    host.stop_agent()?;
    host.start_agent_with_panics(&threads)?;
    site.wait_all_serve()?;

    // Only a count finds the connections that a director has to share.
    site.connect_and_switch_servers()?;

    let log = host.agent_log(1000);
    for thread in threads {
        ensure!(log.contains(&format!("`{thread}` crashed")), "{log}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reused_ports_keep_their_new_server_on_four_directors() -> Result<()> {
    let site = Site::start(4, "method: direct")?;
    let readers = site.connect_and_switch_servers()?;

    // h1 does not see its connections end.
    run(site.lab.host(1), &["drain"])?;
    site.wait_serves(site.lab.host(1), false)?;
    drop(readers);
    let mut readers = site.connect_to("s2")?;

    site.wait_connections_shared()?;
    run(site.lab.host(1), &["resume"])?;
    site.wait_all_serve()?;
    site.drain_in_turn(|| fetch_all(&mut readers, 10))
}

#[test]
#[ignore = "needs root"]
fn persistent_clients_are_not_sent_back() -> Result<()> {
    let site = Site::start(2, "method: direct, persistence: 30m")?;
    drop(site.connect_and_switch_servers()?);

    site.backend(&["drain", "--move-clients"], S1)?;
    site.connect_to("s2")?;
    site.backend(&["resume"], S1)?;
    site.wait_shared(&[&format!("clients4_to-{PORT}")], CLIENTS.into())?;
    site.wait_shared(&[&format!("clients6_to-{PORT}")], CLIENTS.into())?;

    site.drain_in_turn(|| site.connect_to("s2").map(drop))
}

#[test]
#[ignore = "needs root"]
fn director_whose_cable_returns_resets_nothing() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let [first, second] = [1, 2].map(|number| site.lab.host(number));
    site.unplug(second, first)?;

    let mut readers = connect(&site.lab, &client_v4(60), PORT, 2)?;
    run(first, &["backend", "drain", S1[0]])?;
    readers.extend(connect(&site.lab, &client_v4(60), PORT, 1)?);

    second.set_cable(true)?;
    let mut fetched = Ok(());
    site.lab.wait_until("h2 to serve", PATIENCE, || {
        let serves = service_status(second)?["owned"] != 0;
        fetched = fetch_all(&mut readers, 10);
        Ok(serves || fetched.is_err())
    })?;
    fetched
}

/// A returning director must not take its clients back while it would reset their connections.
/// Comparing slots is not enough: with no healthy IPv4 server it uses them all, as its peer does.
#[test]
#[ignore = "needs root"]
fn returning_director_waits_for_servers_that_it_considers_down() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let [first, second] = [1, 2].map(|number| site.lab.host(number));

    site.unplug(second, first)?;
    site.lab
        .wait_until("h2 to lose all servers", PATIENCE, || {
            let status = service_status(second)?;
            let servers = status["backends"].as_array().context("no servers")?;
            Ok(servers.iter().all(|server| server["healthy"] == false))
        })?;
    let mut readers = connect(&site.lab, &client_v4(60), PORT, 2)?;

    // h2 finds only the IPv6 servers again.
    let filter = format!(
        "table arp filter {{ chain in {{ type filter hook input priority 0; \
         arp saddr ip {{ {}, {} }} drop; }}; }}",
        S1[0], S2[0]
    );
    second.netns().run("nft", &[&filter])?;
    let earliest_end_of_wait = Instant::now() + MAX_WAIT;
    second.set_cable(true)?;

    // After its wait, h2 may take its clients and reset them, so later failures do not count.
    loop {
        let fetched = fetch_all(&mut readers, 10);
        if Instant::now() >= earliest_end_of_wait {
            break;
        }
        fetched?;
    }

    site.wait_serves(second, true)
}

#[test]
#[ignore = "needs root"]
fn drain_waits_for_a_director_that_has_missed_it() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let [first, second] = [1, 2].map(|number| site.lab.host(number));

    // Heartbeats also travel in frames, so h2 stays in the cluster.
    let filter = "table inet filter { chain in { type filter hook input priority 0; udp dport 7946 drop; }; }";
    second.netns().run("nft", &[filter])?;
    let output = first.onemac(&["backend", "drain", S1[0], "--wait", "--timeout", "12s"])?;
    ensure!(
        output.code == 1 && output.stderr.contains("new clients through h2"),
        "{output:?}"
    );

    second.netns().run("nft", &["delete table inet filter"])?;
    run(first, &["backend", "drain", S1[0], "--wait"])
}

#[test]
#[ignore = "needs root"]
fn connections_are_shared_although_fragments_are_dropped() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    site.drop_fragments()?;

    // Each director's records fill several frames.
    site.backend(&["drain"], S2)?;
    site.connect_to("s1")?;
    let mut readers = connect(&site.lab, &client_v4(CLIENTS).repeat(12), PORT, 1)?;
    site.backend(&["resume"], S2)?;
    site.backend(&["drain"], S1)?;

    site.lab.wait_until("all records", PATIENCE, || {
        for host in site.lab.hosts() {
            let known = elements(host, &["flows4", "inherited_flows4"])?.len();
            ensure!(known >= readers.len(), "{} has {known}", host.name());
        }
        Ok(true)
    })?;
    site.drain_in_turn(|| fetch_all(&mut readers, 10))
}

#[test]
#[ignore = "needs root"]
fn lost_removal_is_repaired_without_fragments_and_then_only_hashes_travel() -> Result<()> {
    let site = Site::start(2, "method: direct")?;
    let [first, second] = [1, 2].map(|number| site.lab.host(number));
    site.drop_fragments()?;
    site.count_hashes_and_parts()?;

    // The removed servers stay in the list of changes, which then exceeds a frame.
    for number in 0..50 {
        let server = format!("2001:db8:0:1::3:{number}");
        run(first, &["backend", "add", &server])?;
        run(first, &["backend", "remove", &server])?;
    }

    let switch = site.lab.switch();
    switch.inject_loss("h1", Direction::From, TrafficClass::Gossip, 100)?;
    run(first, &["backend", "remove", S1[0]])?;
    let lists_s1 =
        || service_status(second).map(|status| status["backends"][0]["address"] == S1[0]);
    ensure!(lists_s1()?, "the removal was not lost");

    switch.clear_loss()?;
    site.lab
        .wait_until("the removal to arrive", PATIENCE, || Ok(!lists_s1()?))?;
    ensure!(site.counted("parts")? > 0, "the list fits into one frame");

    site.lab.wait_until("the list to rest", PATIENCE, || {
        let parts = site.counted("parts")?;
        let hashes = site.counted("hashes")?;
        site.lab.wait_until("three hashes", PATIENCE, || {
            Ok(site.counted("hashes")? >= hashes + 3)
        })?;
        Ok(site.counted("parts")? == parts)
    })?;
    Ok(())
}
