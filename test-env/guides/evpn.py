"""Crashes one of two hosts on an EVPN fabric, in each link mode. test-env/release-tests/evpn calls this.

Each host is behind a leaf of its own, and the lab's router is a third leaf. As in a Proxmox EVPN zone, all leaves have the
same gateway address, and learn remote addresses only through BGP. Unlike there, they have no VRF.
"""

import argparse
import contextlib
import pathlib
import re
import subprocess
import tempfile
import time

from guides import ROOT
from lab import (
    ADDRESSES,
    CLIENT_NETWORK,
    CLIENTS,
    VIP,
    Lab,
    Machine,
    expect,
    pasting,
    token_in,
    use_binary,
    wait_for,
)

HOSTS = {"web1", "web2"}
UNDERLAY = {"router": "10.99.0.1", "leaf-web1": "10.99.0.2", "leaf-web2": "10.99.0.3"}
# A busy test machine cannot keep the default lease.
LEASE_S = 3
FAILOVER_LIMIT_S = 5 * LEASE_S
BGP_CONFIG = """\
router bgp 65000
 bgp router-id {own}
 no bgp default ipv4-unicast
 neighbor leaves peer-group
 neighbor leaves remote-as 65000
{neighbours}
 address-family l2vpn evpn
  neighbor leaves activate
  advertise-all-vni
 exit-address-family
"""


def move_from_switch(lab: Lab, interface: str, leaf: Machine) -> None:
    move = ["ip", "link", "set", interface, "netns", str(leaf.init)]
    subprocess.run(["nsenter", f"--target={lab.switch.init}", "--net", *move], check=True)


def configure_leaf(lab: Lab, leaf: Machine, suppression: str) -> None:
    own = UNDERLAY[leaf.name]
    lab.switch.run(f"ip link add {leaf.name} up master br0 mtu 1600 type veth peer name uplink mtu 1600")
    move_from_switch(lab, "uplink", leaf)

    leaf.run(f"""set -e
        ip address add {own}/24 dev uplink
        ip link set uplink up
        ip link add vnet up address 02:00:00:00:77:01 type bridge
        ip address add {ADDRESSES["router"]}/24 dev vnet
        ip link add vxlan master vnet type vxlan id 77 local {own} dstport 4789 nolearning
        bridge link set dev vxlan learning off neigh_suppress {suppression}
        ip link set vxlan up
        sysctl -qew net.ipv4.ip_forward=1 net.ipv4.conf.vnet.arp_accept=1 net.bridge.bridge-nf-call-iptables=0
        sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.uplink.rp_filter=0""")


def start_frr(leaf: Machine, root: pathlib.Path) -> None:
    own = UNDERLAY[leaf.name]
    neighbours = "\n".join(f" neighbor {other} peer-group leaves" for other in UNDERLAY.values() if other != own)
    (leaf.etc / "bgpd.conf").write_text(BGP_CONFIG.format(own=own, neighbours=neighbours))

    leaf.run(f"""set -e
        for directory in /run {root}/run {root}/var; do mount -t tmpfs tmpfs $directory; done
        mount -t proc proc {root}/proc
        install -d -m 777 {root}/run/frr {root}/var/lib/frr {root}/var/tmp
        ln -s /run {root}/var/run
        cp {leaf.etc}/bgpd.conf {root}/run""")

    options = "--vty_port 0 --profile datacenter --limit-fds 1024 --log stdout"
    leaf.spawn("zebra", f"chroot {root} /usr/lib/frr/zebra {options} -f /dev/null")
    wait_for("zebra", lambda: leaf.attempt(f"test -S {root}/run/frr/zserv.api").returncode == 0)
    leaf.spawn("bgpd", f"chroot {root} /usr/lib/frr/bgpd {options} -f /run/bgpd.conf")


def floods_to_all_leaves(leaf: Machine) -> bool:
    return leaf.run("bridge fdb show dev vxlan").count("00:00:00:00:00:00") == len(UNDERLAY) - 1


def build_fabric(lab: Lab, root: pathlib.Path, suppression: str) -> None:
    lab.machines["router"].run("ip link del eth0")
    leaves = [lab.machines.get(name) or lab.create(name) for name in UNDERLAY]
    for leaf in leaves:
        configure_leaf(lab, leaf, suppression)
        start_frr(leaf, root)

    for name in HOSTS:
        port = f"port{lab.boot_web_server(name).init}"
        leaf = lab.machines[f"leaf-{name}"]
        move_from_switch(lab, port, leaf)
        leaf.run(f"ip link set {port} master vnet up && ip route add {CLIENT_NETWORK} via {UNDERLAY['router']}")
    wait_for("the fabric", lambda: all(map(floods_to_all_leaves, leaves)))


def start_cluster(lab: Lab, link: str) -> None:
    output = lab.machines["web1"].run(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']} --link {link}")
    lab.machines["web2"].run(pasting(token_in(output)))

    for name in sorted(HOSTS):
        lab.machines[name].run(f"sed -i '1i timing: {{ lease: {LEASE_S}s }}' /etc/onemac/cluster.yaml")
        lab.machines[name].start("onemac")
    lab.wait_until_served_by(HOSTS)


def fails_over(lab: Lab) -> bool:
    """Stops the host that the router sends to. Its port stays up, as that of a crashed guest does."""
    router = lab.machines["router"]
    neighbour = router.run(f"ip neigh show {VIP}")
    web2_mac = lab.machines["web2"].run("ip -brief link show eth0").split()[2]
    victim = lab.machines["web2" if web2_mac in neighbour else "web1"]

    victim.run("nft 'table netdev crashed { chain out { type filter hook egress device eth0 priority -500; drop; }; }'")
    victim.run("kill -KILL $(cat /run/onemac.service)")

    fetch_all = f"for client in {' '.join(CLIENTS)}; do curl -s --max-time 1 --interface $client {VIP} || exit; done"
    deadline = time.monotonic() + FAILOVER_LIMIT_S
    while time.monotonic() < deadline:
        if router.attempt(fetch_all).returncode == 0:
            return True
    return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("root", type=pathlib.Path, help="a Debian 13 root that has FRR")
    arguments = parser.parse_args()

    page = (ROOT / "docs/getting-started/switches.md").read_text()
    (advised,) = re.findall(r"\| An EVPN fabric \| `(\w+)` or `(\w+)`", page)
    cases = [(link, "on", True) for link in advised]
    # The last case is the control, and the reason for the advice.
    cases += [("relay", "off", True), ("relay", "on", False)]

    for link, suppression, should_fail_over in cases:
        with contextlib.ExitStack() as cleanup:
            directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            use_binary(arguments.binary, directory)
            lab = Lab(directory, cleanup)
            with lab.logs_on_failure():
                build_fabric(lab, arguments.root, suppression)
                start_cluster(lab, link)
                outcome = "fails over" if should_fail_over else "does not fail over"
                expect(f"{link} with ARP suppression {suppression} {outcome}", fails_over(lab) == should_fail_over)


if __name__ == "__main__":
    main()
