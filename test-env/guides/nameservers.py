"""Follows one path of docs/how-to/nameservers.md, and then breaks one host's server. Run it as root."""

import argparse
import contextlib
import json
import pathlib
import re
import shlex
import tempfile
import textwrap
import uuid
from collections.abc import Callable

from guides import ROOT, fenced, named_file, sections
from lab import (
    ADDRESSES,
    CLIENTS,
    Lab,
    Machine,
    expect,
    pasting,
    token_in,
    use_binary,
    wait_for,
)

GUIDE = sections("nameservers.md")
HOSTS = ["ns1", "ns2", "ns3"]
CONFIG = "/etc/onemac/cluster.yaml"
VIP = "192.0.2.53"
VIP6 = "2001:db8::53"
CLIENTS6 = [f"2001:db8:100::{number}" for number in range(1, len(CLIENTS) + 1)]

PRIMARY_CONFIG = """\
server:
    rundir: /run
    listen: [192.0.2.200, 2001:db8::200]
database:
    storage: /run
acl:
  - id: hosts
    address: 192.0.2.11-192.0.2.13
    action: transfer
zone:
  - domain: example.org
    file: /run/zone
    acl: hosts
"""
# A secondary's copy expires after 12 seconds.
ZONE = "@ 3600 SOA ns hostmaster 1 2 2 12 3600\n@ 3600 NS ns\nns 3600 A 192.0.2.53\n*.any 3600 A 192.0.2.80\n"
# The lab has no root servers. NSID shows which host has answered.
UNBOUND_IN_LAB = """\
include-toplevel: /etc/unbound/unbound.conf.d/cluster.conf
server:
    nsid: ascii_{name}
forward-zone:
    name: .
    forward-addr: 192.0.2.200
"""
# Moves that Unbound behind dnsmasq.
UNBOUND_BEHIND_DNSMASQ = "server:\n    interface: 127.0.0.1@5335\n"
# Stands in for the listener of systemd-resolved.
STUB_LISTENER = "dnsmasq -d -C /dev/null --no-resolv --bind-interfaces --listen-address=127.0.0.53"


def write(machine: Machine, path: str, text: str) -> None:
    machine.run(f"printf %s {shlex.quote(text)} >{path}")


def address6(name: str) -> str:
    return "2001:db8::" + ADDRESSES[name].rsplit(".", 1)[1]


def for_host(block: str, name: str) -> str:
    """Adapts a file that the guide shows for ns1."""
    return block.replace(ADDRESSES["ns1"], ADDRESSES[name]).replace(address6("ns1"), address6(name)).replace("ns1", name)


def boot(lab: Lab, primary_config: str = PRIMARY_CONFIG, zone: str = ZONE) -> None:
    ADDRESSES.update(ns1="192.0.2.11", ns2="192.0.2.12", ns3="192.0.2.13", primary="192.0.2.200")
    primary = lab.boot("primary")
    primary.run(f"ip address add {address6('primary')}/64 dev eth0 nodad")
    write(primary, "/run/zone", zone)
    write(primary, "/run/knot.conf", primary_config)
    primary.spawn("knot", "knotd -c /run/knot.conf")
    wait_for("the primary", lambda: "NOERROR" in primary.attempt("kdig +tcp @192.0.2.200 example.org SOA").stdout)

    for name in HOSTS:
        host = lab.boot(name)
        # Knot uses the hostname as its NSID only if it resolves.
        host.run(f"echo 127.0.1.1 {name} >>/etc/hosts")
        host.run("mount -t tmpfs tmpfs /var/lib/knot && install -d -o knot /run/knot")
        write(host, "/etc/unbound/unbound.conf", UNBOUND_IN_LAB.format(name=name))
        host.spawn("resolved", STUB_LISTENER)


def restart(host: Machine, service: str, line: str) -> None:
    if service in host.services:
        host.stop(service)
    host.spawn(service, line)


def run_command(lab: Lab, host: Machine, line: str) -> None:
    """Runs a command of the guide. The packages are installed already, and there is no systemd."""
    if line == "systemctl restart knot":
        restart(host, "knot", "knotd")
    elif line == "systemctl restart unbound":
        restart(host, "unbound", "unbound -d -d -p")
    elif line == "systemctl restart systemd-resolved":
        host.run("grep -rx DNSStubListener=no /etc/systemd/resolved.conf.d")
        host.stop("resolved")
    elif line == "systemctl enable --now onemac":
        # A busy test machine cannot keep the default lease.
        host.run(f"sed -i '1i timing: {{ lease: 3s }}' {CONFIG}")
        host.start("onemac")
    elif line.startswith("onemac init"):
        lab.token = token_in(host.run(line))
    elif line == "onemac join":
        host.run(pasting(lab.token))
    elif not line.startswith(("apt install", "systemctl daemon-reload")):
        host.run(line)


def run_commands(lab: Lab, block: str) -> None:
    names = HOSTS
    for line in block.splitlines():
        if line == "# On a client":
            names = ["router"]
            continue
        if line.startswith("# On"):
            names = re.findall(r"ns\d", line) or HOSTS
            continue
        for name in names:
            run_command(lab, lab.machines[name], line)


def with_services(host: Machine, block: str) -> str:
    """Returns the host's config with the top-level keys of this block."""
    head = host.run(f"sed '/^services:/,$d' {CONFIG}")
    if block.startswith("vips:"):
        head = re.sub(r"(?m)^vips:.*", "", head)
    return head + block


def follow(lab: Lab, heading: str) -> None:
    ns1 = lab.machines["ns1"]
    for language, path, block in re.findall(r"```(\w+) ?(\S*)\n(.*?)```", GUIDE[heading], re.DOTALL):
        if path:
            for name in HOSTS:
                write(lab.machines[name], path, for_host(block, name))
        elif language == "yaml":
            wait_until_served_by(lab, HOSTS)
            write(ns1, CONFIG, with_services(ns1, block))
        else:
            run_commands(lab, block)

    wait_until_healthy(lab)


def wait_until_healthy(lab: Lab) -> None:
    wait_until_served_by(lab, HOSTS)
    wait_for("a healthy cluster", lambda: lab.machines["ns1"].run("onemac status").startswith("OK"))


def wait_until_served_by(lab: Lab, hosts: list[str], vip: str = VIP) -> None:
    """Waits until every client gets an answer for an uncached name, from exactly these hosts."""
    clients = CLIENTS6 if vip == VIP6 else CLIENTS

    def is_served() -> bool:
        queries = " ".join(f"{uuid.uuid4().hex}.any.example.org -b {client}" for client in clients)
        output = lab.machines["router"].attempt(f"timeout 5 kdig @{vip} +nsid +retry=0 {queries}").stdout
        servers = set(re.findall(r'NSID: \w+ "(\w+)"', output))
        return output.count("192.0.2.80") == len(clients) and servers == set(hosts)

    wait_for(f"answers from {hosts} at {vip}", is_served)


def connect_ipv6(lab: Lab) -> None:
    router = lab.machines["router"]
    router.run("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding")
    router.run(f"ip address add {address6('router')}/64 dev eth0 nodad")
    router.run(" && ".join(f"ip address add {client}/128 dev lo" for client in CLIENTS6))

    for name in HOSTS:
        lab.machines[name].run(f"ip address add {address6(name)}/64 dev eth0 nodad")
        lab.machines[name].run(f"ip route add default via {address6('router')}")


def add_ipv6(lab: Lab, service: str) -> None:
    """Installs a server's complete configuration, and adds the IPv6 VIP."""
    section = GUIDE["Complete configurations"]
    ((example, path),) = re.findall(rf"`(examples/\S+)` \| `(/etc/{service}/\S+)`", section)
    config = (ROOT / example).read_text()

    connect_ipv6(lab)
    for name in HOSTS:
        host = lab.machines[name]
        write(host, path, for_host(config, name))
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key"
        host.run(f"cd /etc/{service} && openssl req -x509 {key} -subj /CN=ns.example.org -out tls.pem")
        run_command(lab, host, f"systemctl restart {service}")
    wait_until_healthy(lab)

    ns1 = lab.machines["ns1"]
    (vips,) = re.findall(r"`(vips: .*?)`", section)
    ns1.run(f"sed -i 's/^vips:.*/{vips}/' {CONFIG} && onemac apply")
    wait_until_served_by(lab, HOSTS, VIP6)
    expect_passing_checks(lab, "the checks pass with IPv6")


def expect_passing_checks(lab: Lab, what: str) -> None:
    """The status is also OK until a check has failed several times, so this waits for new results."""
    ns1 = lab.machines["ns1"]

    def passed() -> int:
        return int(json.loads(ns1.run("onemac status --json"))["counters"]["checks"]["dns"]["passed"])

    before = passed()
    wait_for(what, lambda: passed() >= before + 5)
    wait_until_healthy(lab)
    print(f"ok      {what}", flush=True)


def check_examples(host: Machine) -> None:
    configs = [
        with_services(host, fenced(GUIDE["Two VIPs"], "yaml")[0]),
        host.run(f"cat {CONFIG}") + "  " + fenced(GUIDE["DNS over TLS and QUIC"], "yaml")[0],
    ]
    affinity, slow_start, balance = re.findall(r"`(\w+: \S+)`", GUIDE["Uneven load"])
    configs.append(host.run(f"sed '/follows: dns/d' {CONFIG}") + f"    {affinity}\n")
    for key in slow_start, balance:
        configs.append(host.run(f"cat {CONFIG}") + f"    {key}\n")

    for config in configs:
        write(host, "/run/example.yaml", config)
        host.run("onemac check /run/example.yaml")


def check_notrack(lab: Lab) -> None:
    host = lab.machines["ns1"]
    upstream_entries = "-p udp --dport 53"
    write(host, "/run/notrack.nft", (ROOT / "examples/nameservers/notrack-upstream.nft").read_text())
    # The deletion fails if the cache misses have made no entries so far.
    host.run(f"nft -f /run/notrack.nft && conntrack -D {upstream_entries}")

    expect_passing_checks(lab, "the checks pass without conntrack")
    wait_until_served_by(lab, HOSTS, VIP6)
    upstreams = ADDRESSES["primary"], address6("primary")
    entries = "".join(host.run(f"conntrack -L {upstream_entries} -d {upstream}") for upstream in upstreams)
    expect("cache misses make no conntrack entries", not entries, entries)


def cut_off_ns3(lab: Lab) -> None:
    """This lets a secondary's zone expire, and takes a resolver's upstream away."""
    for address in ADDRESSES["ns3"], address6("ns3"):
        lab.machines["primary"].run(f"ip route add blackhole {address}")
    expect_failover_from_ns3(lab)


def expect_failover_from_ns3(lab: Lab) -> None:
    def has_no_slices() -> bool:
        hosts = json.loads(lab.machines["ns1"].run("onemac status --json"))["hosts"]
        return not any(host["slices"].get("dns") for host in hosts if host["name"] == "ns3")

    # Early answers alone are no failover.
    wait_for("ns3 to give up its slices", has_no_slices)
    wait_until_served_by(lab, ["ns1", "ns2"])

    warnings = json.loads(lab.machines["ns1"].run("onemac status --json"))["warnings"]
    expect("the clients have moved, and the status says why", "unhealthy on ns3" in str(warnings), warnings)


def authoritative(lab: Lab) -> None:
    boot(lab)
    follow(lab, "Authoritative servers")
    follow(lab, "Test the cluster")
    check_examples(lab.machines["ns1"])
    add_ipv6(lab, "knot")
    cut_off_ns3(lab)


def resolvers(lab: Lab) -> None:
    boot(lab)
    follow(lab, "Resolvers")
    follow(lab, "Test the cluster")
    check_examples(lab.machines["ns1"])
    add_ipv6(lab, "unbound")
    check_notrack(lab)
    cut_off_ns3(lab)


def dnsmasq(lab: Lab) -> None:
    """Runs dnsmasq in front of a local Unbound, and then stops that on one host."""
    path, config = named_file(GUIDE["dnsmasq"])
    addition = GUIDE["dnsmasq with a local Unbound"]
    (upstream,) = re.findall(r"`(server=\S+)`", addition)
    config = re.sub(r"(?m)^server=.*\n", "", config) + f"{upstream}\n"

    boot(lab)
    run_commands(lab, fenced(GUIDE["Resolvers"], "sh")[0])
    run_commands(lab, fenced(GUIDE["systemd-resolved"], "sh")[0])
    for name in HOSTS:
        host = lab.machines[name]
        write(host, "/etc/unbound/unbound.conf.d/cluster.conf", UNBOUND_BEHIND_DNSMASQ)
        write(host, path, config)
        host.spawn("dnsmasq", "dnsmasq --keep-in-foreground")
    run_commands(lab, fenced(GUIDE["Resolvers"], "sh")[1])
    wait_until_healthy(lab)

    services = fenced(GUIDE["dnsmasq"], "yaml")[0].split("    check:")[0]
    checks = textwrap.indent(fenced(addition, "yaml")[0], "    ")
    for name in HOSTS:
        host = lab.machines[name]
        write(host, CONFIG, with_services(host, services + checks))
        host.run("onemac reload")
    expect_passing_checks(lab, "both checks pass")

    lab.machines["ns3"].stop("unbound")
    expect_failover_from_ns3(lab)


def run_in_lab(description: str | None, paths: list[Callable[[Lab], None]]) -> None:
    """Runs the path that the command line names."""
    by_name = {path.__name__: path for path in paths}
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("binary", type=pathlib.Path, help="the onemac binary, for example target/debug/onemac")
    parser.add_argument("path", choices=by_name)
    arguments = parser.parse_args()

    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(arguments.binary, directory)
        lab = Lab(directory, cleanup)
        with lab.logs_on_failure():
            by_name[arguments.path](lab)


if __name__ == "__main__":
    run_in_lab(__doc__, [authoritative, resolvers, dnsmasq])
