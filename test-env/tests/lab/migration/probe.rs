//! Test clients for a keepalived setup.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, addr, client_v4, client_v6, fetch_tcp};

use super::setups::Clients;

pub const PORT: u16 = 9000;
/// How long an outcome must persist to count. This is longer than either program takes to fail
/// over.
const STABLE: Duration = Duration::from_secs(5);
const SECOND_SUBNET_CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 50);
const SECOND_SUBNET_VIP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 10);
/// A server beyond the gateway, on the network of the hosts' eth1.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);

/// Determines which host is serving, as seen by the clients.
pub struct Probe<'a> {
    lab: &'a Lab,
    clients: Clients,
    /// Both ends of the session through the gateway.
    session: Option<(UdpSocket, UdpSocket)>,
}

impl<'a> Probe<'a> {
    pub fn new(lab: &'a Lab, clients: Clients) -> Result<Self> {
        let mut session = None;
        if clients == Clients::SecondSubnet {
            lab.neighbour()
                .ip(&format!("addr add {SECOND_SUBNET_CLIENT}/24 dev eth0"))?;
        } else if clients == Clients::Lan {
            lab.switch()
                .netns()
                .ip(&format!("addr add {OUTSIDE}/24 dev br1"))?;
            lab.neighbour()
                .ip(&format!("route add {OUTSIDE} via {}", addr::VIP4))?;
            let near = lab
                .neighbour()
                .within(|| Ok(UdpSocket::bind((addr::NEIGHBOUR4, 0))?))?;
            session = Some((
                near,
                lab.switch()
                    .netns()
                    .within(|| Ok(UdpSocket::bind((OUTSIDE, PORT))?))?,
            ));
        }
        Ok(Probe {
            lab,
            clients,
            session,
        })
    }

    pub fn wait_for(&self, expected: &str, stage: &str) -> Result<()> {
        let timeout = Duration::from_millis(if expected.contains('-') { 300 } else { 1500 });
        let mut since = None;
        let waited = self
            .lab
            .wait_until(&format!("`{expected}` {stage}"), PATIENCE, || {
                thread::sleep(Duration::from_millis(200));
                let found = self.serving_hosts(timeout);
                since = (found == expected).then(|| since.unwrap_or_else(Instant::now));
                ensure!(found == expected, "found `{found}`");
                Ok(since.is_some_and(|since| since.elapsed() >= STABLE))
            });
        waited.map(drop)
    }

    /// Returns the VIPs, in the order in which a stage names their hosts.
    pub fn vips(&self) -> Vec<IpAddr> {
        match self.clients {
            Clients::Routed(vips) => vips.iter().filter_map(|vip| vip.parse().ok()).collect(),
            Clients::SecondSubnet => vec![SECOND_SUBNET_VIP.into()],
            Clients::Lan => vec![addr::VIP4.into()],
        }
    }

    pub fn serving_hosts(&self, timeout: Duration) -> String {
        let fetch = |netns, clients, vip| hosts_serving(netns, clients, vip, timeout);
        match self.clients {
            Clients::Routed(_) => {
                let hosts = self.vips().into_iter().map(|vip| {
                    fetch(
                        self.lab.clients(),
                        if vip.is_ipv4() {
                            client_v4(4)
                        } else {
                            client_v6(4)
                        },
                        vip,
                    )
                });
                hosts.collect::<Vec<_>>().join("+")
            }
            Clients::SecondSubnet => fetch(
                self.lab.neighbour(),
                vec![SECOND_SUBNET_CLIENT.into()],
                SECOND_SUBNET_VIP.into(),
            ),
            Clients::Lan => self.forwarding_host(timeout).unwrap_or_else(|_| "-".into()),
        }
    }

    /// Each host masquerades with its own address, 10.77.0.11 for h1.
    fn forwarding_host(&self, timeout: Duration) -> Result<String> {
        let (near, far) = self.session.as_ref().context("no session")?;
        for socket in [near, far] {
            // Discard datagrams that were delayed by a failover.
            socket.set_nonblocking(true)?;
            while socket.recv(&mut [0; 16]).is_ok() {}
            socket.set_nonblocking(false)?;
            socket.set_read_timeout(Some(timeout))?;
        }
        near.send_to(b"request", (OUTSIDE, PORT))?;
        let (_, gateway) = far.recv_from(&mut [0; 16])?;
        far.send_to(b"reply", gateway)?;
        near.recv(&mut [0; 16])?;
        Ok(gateway.ip().to_string().replace("10.77.0.1", "h"))
    }
}

/// Returns the hosts that reply to these clients, with `-` for no reply. The clients connect at the
/// same time, so that an outage costs only one timeout.
fn hosts_serving(netns: &Netns, clients: Vec<IpAddr>, vip: IpAddr, timeout: Duration) -> String {
    let server = SocketAddr::new(vip, PORT);
    let fetch =
        |client| fetch_tcp(netns, client, server, 1, timeout).unwrap_or_else(|_| "-".into());

    let hosts: BTreeSet<String> = thread::scope(|scope| {
        let requests: Vec<_> = clients
            .into_iter()
            .map(|client| scope.spawn(move || fetch(client)))
            .collect();
        requests
            .into_iter()
            .map(|request| request.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    });
    Vec::from_iter(hosts).join("/")
}
