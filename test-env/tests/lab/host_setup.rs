//! Host setups that several test modules need.

use anyhow::Result;
use onemac_test_env::{Host, Lab, Netns, PrivateDirs, Server};

/// Gives the host a private copy of ufw's default configuration.
pub fn ufw_files(host: &Host) -> Result<PrivateDirs> {
    let files = PrivateDirs::new(host, &["/etc/ufw", "/etc/default", "/run"])?;
    files.copy(&["/etc/default/ufw"], "/etc/default")?;
    files.copy(
        &["/etc/ufw/sysctl.conf", "/usr/share/ufw/ufw.conf"],
        "/etc/ufw",
    )?;
    for rules in ["before", "before6", "user", "user6", "after", "after6"] {
        files.copy(
            &[&format!("/usr/share/ufw/iptables/{rules}.rules")],
            "/etc/ufw",
        )?;
    }
    std::fs::create_dir_all(files.real_path("/etc/ufw/applications.d"))?;
    Ok(files)
}

/// Creates a container with the address 10.99.0.2, which is routed through the host.
pub fn routed_container(lab: &Lab, host: &Host) -> Result<Netns> {
    let container = Netns::create(&format!("{}c{}", lab.prefix(), host.name()))?;
    host.netns().ip(&format!(
        "link add c0 type veth peer name eth0 netns {}\nlink set c0 up\naddr add 10.99.0.1/30 dev \
         c0",
        container.name()
    ))?;
    container
        .ip("link set eth0 up\naddr add 10.99.0.2/30 dev eth0\nroute add default via 10.99.0.1")?;
    Ok(container)
}

/// Makes eth0 a port of the new bridge br0, and moves the host's addresses and routes there.
pub fn move_to_bridge(host: &Host) -> Result<()> {
    host.netns().ip(&format!(
        "link add br0 address {} type bridge\naddr flush dev eth0\nlink set eth0 master br0\n\
         link set br0 up\naddr add {}/24 dev br0\naddr add {}/64 dev br0 nodad",
        host.mac(),
        host.v4(),
        host.v6()
    ))?;
    host.restore_routes_via("br0")
}

/// Sets whether the bridges in the host's namespace pass their frames to the IP firewall.
pub fn call_iptables(host: &Host, value: &str) -> Result<()> {
    let keys = [
        "net.bridge.bridge-nf-call-iptables",
        "net.bridge.bridge-nf-call-ip6tables",
    ];
    host.netns().sysctl(&keys.map(|key| (key, value)))
}

/// The rules that Docker's documentation (moby, `iptablesdoc`) shows for the default network and
/// `docker run -p 9000:9000 -p 9000:9000/udp`. The rule in the raw table was added in Docker 28.
/// Docker itself is not run.
const DOCKER: &str = "*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A DOCKER -i docker0 -j RETURN
-A DOCKER ! -i docker0 -p tcp -m tcp --dport 9000 -j DNAT --to-destination 172.17.0.2:9000
-A DOCKER ! -i docker0 -p udp -m udp --dport 9000 -j DNAT --to-destination 172.17.0.2:9000
COMMIT
*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-ISOLATION-STAGE-2 - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER -d 172.17.0.2/32 ! -i docker0 -o docker0 -p tcp -m tcp --dport 9000 -j ACCEPT
-A DOCKER -d 172.17.0.2/32 ! -i docker0 -o docker0 -p udp -m udp --dport 9000 -j ACCEPT
-A DOCKER ! -i docker0 -o docker0 -j DROP
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-USER -j RETURN
COMMIT
*raw
-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP
COMMIT
";

/// A container on Docker's default network, with a [`Server`] on a published port.
pub struct DockerContainer {
    netns: Netns,
    _server: Server,
}

impl DockerContainer {
    pub const PORT: u16 = 9000;

    /// Starts the container, and loads Docker's rules on its host.
    pub fn start(lab: &Lab, host: &Host) -> Result<Self> {
        let netns = Netns::create(&format!("{}docker-{}", lab.prefix(), host.name()))?;
        host.netns().ip(&format!(
            "link add docker0 type bridge\nlink set docker0 up\naddr add 172.17.0.1/16 dev docker0\n\
             link add cable type veth peer name eth0 netns {}\nlink set cable master docker0 up",
            netns.name()
        ))?;
        netns.ip(
            "link set eth0 up\naddr add 172.17.0.2/16 dev eth0\nroute add default via 172.17.0.1",
        )?;

        host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
        let file = host.dir().join("docker");
        std::fs::write(&file, DOCKER)?;
        host.netns().run(
            "iptables-restore",
            &["--noflush", &file.display().to_string()],
        )?;

        let server = Server::start(&netns, &host.name(), &["172.17.0.2".parse()?], Self::PORT)?;
        Ok(Self {
            netns,
            _server: server,
        })
    }

    pub fn netns(&self) -> &Netns {
        &self.netns
    }
}
