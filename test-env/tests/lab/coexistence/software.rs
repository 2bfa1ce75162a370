//! Helpers that run third-party software on lab hosts.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Process, addr};

use super::support::shell;
use crate::host_setup::ufw_files;

/// The port that [`podman`] publishes.
pub const PUBLISHED: u16 = 9100;
/// An address that is reachable only through the [`wg_quick`] tunnel.
pub const BEHIND_TUNNEL: &str = "10.200.0.1";

/// Runs a script with a private `/run` and waits for it to finish. Any daemons it starts keep
/// running until the result is dropped.
pub fn run_isolated(lab: &Lab, netns: &Netns, name: &str, script: &str) -> Result<Process> {
    let file = |ending: &str| lab.dir().join(format!("{}-{name}.{ending}", netns.name()));
    let script = format!(
        "mount -t tmpfs none /run\n{script}\ntouch {}\nexec sleep infinity",
        file("ready").display()
    );
    let mut command = netns.command("unshare");
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
        &script,
    ]);
    let mut process = Process::start(command, name, &file("log"), false)?;
    lab.wait_until(name, PATIENCE * 2, || {
        Ok(file("ready").exists() || !process.is_running())
    })?;
    ensure!(
        process.is_running(),
        "{name} has failed:\n{}",
        process.log_tail(30)
    );
    Ok(process)
}

fn key_pair(netns: &Netns) -> Result<(String, String)> {
    let keys = shell(netns, "key=$(wg genkey); echo $key; echo $key | wg pubkey")?;
    let (private, public) = keys.trim().split_once('\n').context("wg printed no keys")?;
    Ok((private.into(), public.into()))
}

/// Starts wg-quick with a default route on the given hosts, and their peer on the neighbour
/// machine. Routes to the clients stay outside the tunnel.
pub fn wg_quick(lab: &Lab, hosts: &[Host]) -> Result<Vec<Process>> {
    let up = |netns: &Netns, config: String| {
        let script = format!(
            "cat >/run/wg0.conf <<END\n[Interface]\n{config}\nEND\nwg-quick up /run/wg0.conf"
        );
        run_isolated(lab, netns, "wg-quick", &script)
    };
    let (private, public) = key_pair(lab.neighbour())?;
    let mut server =
        format!("PrivateKey = {private}\nListenPort = 51820\nAddress = {BEHIND_TUNNEL}/24\n");
    let mut processes = Vec::new();
    for (host, number) in hosts.iter().zip(11..) {
        let (own_private, own_public) = key_pair(host.netns())?;
        server += &format!("[Peer]\nPublicKey = {own_public}\nAllowedIPs = 10.200.0.{number}/32\n");
        host.netns().ip(&format!(
            "route add 198.18.0.0/22 via {}\nroute add 2001:db8:100::/64 via {}",
            addr::ROUTER4,
            addr::ROUTER6
        ))?;
        let config = format!(
            "PrivateKey = {own_private}\nAddress = 10.200.0.{number}/32\n[Peer]\nPublicKey = {public}\n\
             AllowedIPs = 0.0.0.0/0, ::/0\nEndpoint = {}:51820",
            addr::NEIGHBOUR4
        );
        processes.push(up(host.netns(), config)?);
    }
    processes.push(up(lab.neighbour(), server)?);
    Ok(processes)
}

/// The address of the container that [`podman`] starts.
const CONTAINER: [u8; 4] = [10, 88, 0, 2];
/// The port on which that container takes the requests of [`ask_from_container`].
const CLIENT_CONTROL: u16 = 9101;

/// Makes the container connect to a port of the IPv4 VIP over `tcp` or `udp`, and returns the name
/// of the host that replies.
pub fn ask_from_container(host: &Host, protocol: &str, port: u16) -> Result<String> {
    let mut control = host.netns().within(|| {
        Ok(TcpStream::connect(SocketAddr::from((
            CONTAINER,
            CLIENT_CONTROL,
        )))?)
    })?;
    writeln!(control, "{protocol} {} {port}", addr::VIP4)?;
    Ok(std::io::read_to_string(control)?)
}

/// Starts a Podman container that publishes [`PUBLISHED`] and sends the same greeting as a
/// `Server`.
pub fn podman(lab: &Lab, host: &Host) -> Result<Process> {
    let server = format!(
        "import socket, socketserver, threading
class Client(socketserver.StreamRequestHandler):
    def handle(self):
        protocol, address, port = self.rfile.readline().decode().split()
        with socket.socket(type=socket.SOCK_DGRAM if protocol == 'udp' else socket.SOCK_STREAM) as client:
            client.settimeout(2)
            client.connect((address, int(port)))
            client.send(b'?' if protocol == 'udp' else b'')
            self.wfile.write(client.recv(100).split()[0])
threading.Thread(target=socketserver.TCPServer(('', {CLIENT_CONTROL}), Client).serve_forever).start()
server = socket.create_server(('', {PUBLISHED}))
while True: server.accept()[0].sendall(b'{}\\n')",
        host.name()
    );
    let script = format!(
        "for place in /var/lib /dev/shm /etc/cni; do mount -t tmpfs none $place; done
         mount -t cgroup2 none /sys/fs/cgroup
         mkdir -p /run/root/usr
         ln -s usr/bin usr/lib usr/lib64 /run/root/
         podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none --runtime crun run --detach \
             --cgroups disabled --log-driver none --ulimit nofile=1024:1024 --ulimit nproc=1024:1024 \
             --volume /usr:/usr:ro --publish {PUBLISHED}:{PUBLISHED} --rootfs /run/root /usr/bin/python3 -c \"{server}\""
    );
    run_isolated(lab, host.netns(), "podman", &script)
}

/// Enables ufw with Debian's default files, and opens the given ports, the gossip port and the
/// container's published port.
pub fn ufw(host: &Host, ports: &[u16]) -> Result<()> {
    let files = ufw_files(host)?;
    for port in ports.iter().chain(&[7946]) {
        files.run("ufw", &["allow", &port.to_string()])?;
    }
    files.run("ufw", &["route", "allow", &PUBLISHED.to_string()])?;
    files.run("ufw", &["--force", "enable"]).map(drop)
}

/// Rules similar to kube-proxy's. They masquerade packets with mark bit 0x4000 and do not forward
/// invalid packets.
pub const KUBE_PROXY: &str = "table inet kube {
    chain postrouting { type nat hook postrouting priority srcnat;
        meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade fully-random; }
    chain forward { type filter hook forward priority filter; ct state invalid drop; }
}";

/// Masquerades everything from the LAN, whichever interface it leaves through.
pub const LAN_MASQUERADE: &str = "table ip lan {
    chain postrouting { type nat hook postrouting priority srcnat;
        ip saddr 192.0.2.0/24 ip daddr 192.0.2.53 masquerade fully-random; ip saddr 192.0.2.0/24 masquerade; }
}";

/// Restores the connection mark, as routers with several uplinks do.
pub const CONNMARK_RESTORE: &str = "table inet marks {
    chain early { type route hook output priority -160; meta mark set ct mark; }
    chain late { type route hook output priority -140; meta mark set ct mark; }
}";

/// Sets up source-based routing the way most guides describe it, without explicit rule priorities.
pub fn source_routing(host: &Host) -> Result<()> {
    let script = format!(
        "ip route add 192.0.2.0/24 dev eth0 table 100
         ip route add default via {} table 100
         ip rule add from 192.0.2.0/24 lookup 100
         ip -6 route add 2001:db8:0:1::/64 dev eth0 table 100
         ip -6 route add default via {} table 100
         ip -6 rule add from 2001:db8:0:1::/64 lookup 100",
        addr::ROUTER4,
        addr::ROUTER6
    );
    shell(host.netns(), &script).map(drop)
}
