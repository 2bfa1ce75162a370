//! The frames that relay mode sends, and those that it must leave alone.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::network::frames::{addresses, mac, mac_addresses, tcp};
use onemac_test_env::{Capture, Frame, Lab, addr, neighbour_v4, neighbour_v6};
use onemac_testkit::frames::{checksum, ethernet_ip, udp_packet};
use onemac_testkit::inject::packet_socket;

use super::{PATIENCE, plan};

const SYN: u8 = 2;

/// Returns the TCP segment of a client's SYN, after its pseudo-header.
fn syn_with_pseudo_header(frame: &[u8]) -> Option<Vec<u8>> {
    tcp(frame).filter(|(_, port, flags, _)| {
        *port == onemac_test_env::clients::tcp::PORT && *flags == SYN
    })?;
    let (addresses, segment) = match frame[14] {
        0x45 => (&frame[26..34], &frame[34..]),
        _ if frame[20] == 6 => (&frame[22..54], &frame[54..]),
        _ => return None,
    };
    Some(
        [
            segment,
            addresses,
            &[0, 6, 0, u8::try_from(segment.len()).ok()?],
        ]
        .concat(),
    )
}

#[test]
#[ignore = "needs root"]
fn tagged_copies_of_syns_have_a_valid_checksum() -> Result<()> {
    let lab = Lab::build(&plan(2))?;
    // Without the offload, the checksums are filled in as on a physical network.
    lab.clients().run("ethtool", &["-K", "eth0", "tx", "off"])?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let _held = ConnectionPool::open(&lab, 40)?;
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    let capture = Capture::start(lab.host(1).netns(), "eth0")?;
    // The segment comes first, and its urgent pointer holds the tag.
    let tagged =
        |frame: &Frame| syn_with_pseudo_header(&frame.data).filter(|syn| syn[18..20] == *b"om");
    lab.wait_until("the drained host gets copies of SYNs", PATIENCE, || {
        ConnectionPool::open(&lab, 40)?
            .close()?
            .ensure_unbroken("on the other host")?;
        Ok(capture.count(|frame| tagged(frame).is_some()) > 0)
    })?;
    let invalid = capture.count(|frame| tagged(frame).is_some_and(|syn| checksum(&syn) != 0));
    ensure!(invalid == 0, "{invalid} copies have a wrong checksum");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn gateway_does_not_relay_the_frames_of_other_vlans() -> Result<()> {
    let mut plan = plan(2);
    plan.config.more += "router: true\n";
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        host.netns().sysctl(&[
            ("net.ipv4.ip_forward", "1"),
            ("net.ipv6.conf.all.forwarding", "1"),
        ])?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    let (receiver, owner) = (mac(&lab.host(1).mac()), mac(&lab.host(2).mac()));
    let socket = lab.neighbour().within(|| packet_socket("eth0", 0))?;
    let capture = Capture::start(lab.host(2).netns(), "eth0")?;
    let clients = || {
        neighbour_v4(20)
            .into_iter()
            .map(IpAddr::from)
            .chain(neighbour_v6(20).into_iter().map(IpAddr::from))
    };
    let send = |servers: [IpAddr; 2], tag: &[u8]| {
        let frame = |client: IpAddr| {
            let [from, to] =
                [client, servers[usize::from(client.is_ipv6())]].map(|it| SocketAddr::new(it, 9));
            let frame = ethernet_ip(
                receiver,
                mac(addr::NEIGHBOUR_MAC),
                &udp_packet(from, to, b"data"),
            );
            [&frame[..12], tag, &frame[12..]].concat()
        };
        clients().try_for_each(|client| anyhow::Ok(socket.send(&frame(client)).map(drop)?))
    };
    let relayed = |server: IpAddr| {
        capture.count(|frame| {
            mac_addresses(&frame.data) == Some((receiver, owner))
                && addresses(&frame.data).is_some_and(|(_, to)| to == server)
        })
    };
    let tagged = ["198.18.0.1".parse()?, "2001:db8:100::1".parse()?];
    let untagged = ["198.18.0.2".parse()?, "2001:db8:100::2".parse()?];
    lab.wait_until("untagged packets are relayed", PATIENCE, || {
        send(tagged, &[0x81, 0, 0, 20])?;
        send(untagged, &[])?;
        Ok(untagged.into_iter().all(|server| relayed(server) > 0))
    })?;
    ensure!(tagged.map(relayed) == [0, 0]);
    Ok(())
}
