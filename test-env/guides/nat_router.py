#!/usr/bin/env python3
"""Runs the NAT router of default-gateway.md, and a web service, on two booted hosts with netplan."""

import argparse
import contextlib
import pathlib
import re
import subprocess
import tempfile

import booted
from booted import BootedMachine
from guides import ROOT, fenced, named_file, sections
from lab import ADDRESSES, Lab, Machine, expect, use_binary, wait_for

GUIDE = sections("default-gateway.md")
ROUTER = GUIDE["A NAT router"]
CONNTRACKD = GUIDE["Keep connections with conntrackd"]

GATEWAY = "192.0.2.1"
PUBLIC = "203.0.113.80"
UPSTREAM = "203.0.113.1"
REMOTE = "198.51.100.9"
CONNECTIONS = 20
# Another program's route, which networkd removes when it reconfigures eth0.
FOREIGN_ROUTE = "10.99.0.0/16 dev eth0"

WEB_SERVICE = "  - { name: web, ports: [80], follows: default }\n"
TIMING = "timing: { heartbeat: 300ms, lease: 3s }\n"
# The file is larger than a TCP window, so a conntrack entry that has missed one download no longer fits its connection.
NGINX = """sed -i '/keepalive_timeout/d; s/^http {/& keepalive_timeout 1h;/' /etc/nginx/nginx.conf
hostname >/var/www/html/index.html; head -c 8M /dev/zero >/var/www/html/large"""
KEEPALIVED = f"""vrrp_instance edge {{
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {{
        {GATEWAY}/24
        {PUBLIC}/24 dev eth1
    }}
    virtual_routes {{
        default via {UPSTREAM} dev eth1
    }}
}}
"""
# Downloads the file over each of its connections whenever it reads a line.
CLIENT = """import http.client, sys
connections = [http.client.HTTPConnection(sys.argv[1], timeout=60) for _ in range(int(sys.argv[2]))]
for _ in sys.stdin:
    for connection in connections:
        connection.request("GET", "/large")
        connection.auto_open = False
        assert len(connection.getresponse().read()) == 8 << 20
    print("ok", flush=True)
"""


class Connections:
    """Long-lived connections from the LAN."""

    def __init__(self, client: Machine, server: str, count: int) -> None:
        command = client.command(f"exec python3 -c '{CLIENT}' {server} {count}")
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        expect(f"connections to {server} are open", self.are_alive())

    def are_alive(self) -> bool:
        assert self.process.stdin and self.process.stdout
        print(file=self.process.stdin, flush=True)
        return self.process.stdout.readline() == "ok\n"


class Site:
    """The two routers, a client and a server on their LAN, and the provider."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        lab.cut_power("router")
        self.client = lab.boot("workstation")
        lab.boot("real1").run(f"dnsmasq --conf-file=/dev/null --no-resolv --host-record=example.org,{PUBLIC}")

        self.provider = lab.boot("real2")
        self.provider.run(f"ip link del eth0 && ip link add wan up type bridge && ip address add {UPSTREAM}/24 dev wan")
        self.provider.run(f"ip address add {REMOTE} dev lo && {NGINX}")
        self.provider.start("nginx")

        self.hosts = [booted.boot(lab, name) for name in ("fw1", "fw2")]
        cable(self.hosts[0], "eth2", self.hosts[1], "eth2")
        for host in self.hosts:
            cable(host, "eth1", self.provider, host.name)
            self.provider.run(f"ip link set {host.name} up master wan")
            set_up_router(host)

    def wait_until_online(self, what: str, active: str = "fw") -> None:
        wait_for(f"the Internet {what}", lambda: fetch(self.client, REMOTE) == self.provider.name)
        wait_for(f"the web service {what}", lambda: fetch(self.client, GATEWAY).startswith(active))
        print(f"ok      the LAN is online {what}", flush=True)

    def wait_until_healthy(self) -> None:
        wait_for("a healthy status", lambda: all(succeeds(host, "onemac status --nagios") for host in self.hosts))


def succeeds(machine: Machine, line: str) -> bool:
    return machine.attempt(line).returncode == 0


def fetch(machine: Machine, server: str) -> str:
    return machine.attempt(f"curl --silent --max-time 2 http://{server}/").stdout.strip()


def cable(one: Machine, one_nic: str, other: Machine, other_nic: str) -> None:
    add = f"ip link add {one_nic} type veth peer name {other_nic} netns {other.init}"
    subprocess.run(["nsenter", f"--target={one.init}", "--net", *add.split()], check=True)


def for_host(host: Machine, text: str) -> str:
    """The guide shows the files of fw1. Those of fw2 have the two hosts' addresses swapped."""
    if host.name == "fw1":
        return text
    return re.sub(r"\b(192\.0\.2|10\.0\.0)\.([23])\b", lambda match: f"{match[1]}.{5 - int(match[2])}", text)


def start_networkd(host: BootedMachine) -> None:
    # networkd removes foreign addresses and routes only if it waits for udev, which it does if /sys is writable. A real udev
    # would act on this machine's devices, so its records and its command are imitated.
    host.run("systemctl mask systemd-udevd systemd-networkd-wait-online; ln -sf /bin/true /usr/bin/udevadm; mount -o remount,rw /sys")
    host.run("mkdir -p /run/udev/data; for index in $(seq 99); do echo I:1 >/run/udev/data/n$index; done")
    host.run("ip -4 address flush dev eth0; systemctl daemon-reload; systemctl start dbus systemd-networkd")
    wait_for("networkd", lambda: ADDRESSES[host.name] in host.run("ip address show dev eth0"))


def set_up_router(host: BootedMachine) -> None:
    path, netplan = named_file(ROUTER)
    host.run("rm -f /etc/netplan/* /etc/systemd/network/*")
    host.write(path, for_host(host, netplan + "    eth2: { addresses: [10.0.0.2/24] }\n"))
    start_networkd(host)

    host.write("nat.nft", "".join(fenced(ROUTER, "nft")))
    host.write("/etc/keepalived/keepalived.conf", KEEPALIVED)
    host.run(f"nft -f nat.nft; sysctl -w net.ipv4.ip_forward=1; {NGINX}; systemctl start nginx keepalived")


def keeps_foreign_route(host: BootedMachine, line: str) -> bool:
    host.run(f"ip route replace {FOREIGN_ROUTE}; {line}")
    host.run("sleep 2")
    wait_for("networkd to finish", lambda: "configured" in host.run("networkctl list eth0"))
    return FOREIGN_ROUTE in host.run("ip route")


def install(site: Site) -> None:
    site.wait_until_online("with keepalived")
    for host in site.hosts:
        host.write("onemac.deb", booted.package(site.lab))
        expect(f"the installation leaves {host.name}'s NICs alone", keeps_foreign_route(host, "dpkg -i onemac.deb"))
    site.wait_until_online("after the installation")

    (router,) = fenced(ROUTER, "yaml")
    example = (ROOT / "examples/nat-router.yaml").read_text()
    expect("the example has the guide's service", example.endswith(router[router.index("services:") :]))
    secret = site.hosts[0].run("onemac keygen key >/dev/null; cat key")
    for host in site.hosts:
        host.write("/etc/onemac/cluster.yaml", TIMING + example + WEB_SERVICE)
        host.write("/etc/onemac/secret.key", secret)
        host.run("chmod 600 /etc/onemac/secret.key; systemctl stop keepalived")
    for host in site.hosts:
        host.run("systemctl start onemac")
        site.wait_until_online(f"with onemac on {host.name}", "fw1")
    site.wait_until_healthy()


def follow_the_guide(site: Site) -> None:
    wait_for("the standby to reach the Internet", lambda: fetch(site.hosts[1], REMOTE) == site.provider.name)
    reply = site.client.attempt(f"kdig +short +notcp @{PUBLIC} example.org")
    expect("the LAN reaches a forwarded UDP port through the public address", PUBLIC in reply.stdout, reply)
    for host in site.hosts:
        doctor = host.attempt("onemac doctor")
        expect(f"the doctor finds no problem on {host.name}", doctor.returncode == 0, doctor.stdout)


def maintain(site: Site) -> None:
    connections = [Connections(site.client, server, 2) for server in (REMOTE, GATEWAY)]
    standby = site.hosts[1]
    standby.spawn("local-client", f"sh -c 'while sleep 0.1; do curl -s -m 2 http://{GATEWAY}/; done >>replies'")

    for line in "dpkg -i onemac.deb", "netplan apply", "systemctl restart systemd-networkd":
        for host in site.hosts:
            is_kept = keeps_foreign_route(host, line)
            expect(f"`{line}` on {host.name} {'keeps' if is_kept else 'removes'} foreign routes", is_kept == ("dpkg" in line))
            site.wait_until_online("afterwards", "fw1")
            site.wait_until_healthy()
        expect("the connections survive", all(each.are_alive() for each in connections))

    standby.stop("local-client")
    servers = set(standby.run("cat replies").split())
    expect("the standby's programs have reached only the active host", servers == {"fw1"}, servers)


def start_conntrackd(site: Site) -> None:
    path, config = named_file(CONNTRACKD)
    (commands,) = fenced(CONNTRACKD, "sh")
    (service,) = fenced(CONNTRACKD, "yaml")
    hooks = service[service.index("    role_hooks") :]
    for host in site.hosts:
        host.write(path, for_host(host, config))
        # With strict tracking, a connection survives only if its entry has been replicated.
        host.run(commands + "sysctl -w net.netfilter.nf_conntrack_tcp_loose=0")
        cluster = host.run("cat /etc/onemac/cluster.yaml")
        host.write("/etc/onemac/cluster.yaml", cluster.replace(WEB_SERVICE, hooks + WEB_SERVICE))
        host.run("systemctl reload onemac")


def move(site: Site) -> None:
    fw1, fw2 = site.hosts
    connections = Connections(site.client, REMOTE, CONNECTIONS)
    count = f"test $(conntrack -L -p tcp -d {REMOTE} --state ESTABLISHED | wc -l) -ge {CONNECTIONS}"

    def wait_for_standby() -> None:
        site.wait_until_healthy()
        wait_for("the entries on both hosts", lambda: all(succeeds(host, count) for host in site.hosts))

    def check(what: str, active: str) -> None:
        site.wait_until_online(f"after {what}", active)
        expect(f"all {CONNECTIONS} connections survive {what}", connections.are_alive())

    for name in "fw2", "fw1":
        wait_for_standby()
        fw1.run(f"onemac switchover {name} --service default")
        check(f"a switchover to {name}", name)

    wait_for_standby()
    fw1.run("systemctl stop onemac")
    check("a stop", "fw2")
    # As after a reboot, fw1 has to fetch the entries.
    fw1.run("systemctl stop conntrackd; conntrack -F; systemctl start conntrackd onemac")

    wait_for_standby()
    site.provider.run(f"ip link set {fw2.name} nomaster")
    check("a failed ping check", "fw1")
    site.provider.run(f"ip link set {fw2.name} master wan")

    wait_for_standby()
    site.provider.run(f"ip link set {fw1.name} down")
    check("a lost uplink", "fw2")
    site.provider.run(f"ip link set {fw1.name} up")

    wait_for_standby()
    site.lab.cut_power("fw2")
    check("a power cut", "fw1")


def install_beside_catch_all(lab: Lab) -> None:
    host = booted.boot(lab, "web1")
    host.write("/etc/systemd/network/10-lan.network", f"[Match]\nName=eth0\n[Network]\nAddress={ADDRESSES['web1']}/24\n")
    host.write("/etc/systemd/network/99-all.network", "[Match]\nType=ether\n")
    start_networkd(host)

    host.write("onemac.deb", booted.package(lab))
    host.run("dpkg -i onemac.deb; for name in onemac0 other0; do ip link add $name link eth0 type macvlan; done")
    wait_for("networkd to manage another interface", lambda: "configur" in host.run("networkctl list other0"))
    expect("a file that matches every interface does not get onemac0", "unmanaged" in host.run("networkctl list onemac0"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(arguments.binary, directory)
        lab = Lab(directory, cleanup)
        with lab.logs_on_failure():
            site = Site(lab)
            for step in install, follow_the_guide, maintain, start_conntrackd, move:
                step(site)
            install_beside_catch_all(lab)


if __name__ == "__main__":
    main()
