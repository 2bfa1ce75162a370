"""Follows one path of docs/how-to/nameservers.md, and then cuts a host off from the primary. Run it as root."""

import argparse
import contextlib
import json
import pathlib
import re
import shlex
import tempfile
import uuid

from guides import fenced, sections
from lab import ADDRESSES, CLIENTS, Lab, Machine, expect, use_binary, wait_for

GUIDE = sections("nameservers.md")
HOSTS = ["ns1", "ns2", "ns3"]
CONFIG = "/etc/onemac/cluster.yaml"
VIP = "192.0.2.53"

PRIMARY_CONFIG = """\
server:
    rundir: /run
    listen: 192.0.2.200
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
# Stands in for the listener of systemd-resolved.
STUB_LISTENER = "dnsmasq -d -C /dev/null --no-resolv --bind-interfaces --listen-address=127.0.0.53"


def write(machine: Machine, path: str, text: str) -> None:
    machine.run(f"printf %s {shlex.quote(text)} >{path}")


def boot(lab: Lab) -> None:
    ADDRESSES.update(ns1="192.0.2.11", ns2="192.0.2.12", ns3="192.0.2.13", primary="192.0.2.200")
    primary = lab.boot("primary")
    write(primary, "/run/zone", ZONE)
    write(primary, "/run/knot.conf", PRIMARY_CONFIG)
    primary.spawn("knot", "knotd -c /run/knot.conf")
    wait_for("the primary", lambda: "NOERROR" in primary.attempt("kdig +tcp @192.0.2.200 example.org SOA").stdout)

    for name in HOSTS:
        host = lab.boot(name)
        # Knot uses the hostname as its NSID only if it resolves.
        host.run(f"echo 127.0.1.1 {name} >>/etc/hosts")
        host.run("mount -t tmpfs tmpfs /var/lib/knot && install -d -o knot /run/knot")
        write(host, "/etc/unbound/unbound.conf", UNBOUND_IN_LAB.format(name=name))
        host.spawn("resolved", STUB_LISTENER)


def run_command(lab: Lab, host: Machine, line: str) -> None:
    """Runs a command of the guide. The packages are installed already, and there is no systemd."""
    if line == "systemctl restart knot":
        host.spawn("knot", "knotd")
    elif line == "systemctl restart unbound":
        host.spawn("unbound", "unbound -d -d -p")
    elif line == "systemctl enable --now onemac":
        # A busy test machine cannot keep the default lease.
        host.run(f"sed -i '1i timing: {{ lease: 3s }}' {CONFIG}")
        host.start("onemac")
    elif line.startswith("onemac init"):
        (lab.token,) = re.findall(r"onemac join (\S+)", host.run(line))
    elif not line.startswith("apt install"):
        host.run(line.replace("TOKEN", lab.token))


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
                write(lab.machines[name], path, block.replace(ADDRESSES["ns1"], ADDRESSES[name]))
        elif language == "yaml":
            wait_until_served_by(lab, HOSTS)
            write(ns1, CONFIG, with_services(ns1, block))
        else:
            run_commands(lab, block)

    wait_until_served_by(lab, HOSTS)
    wait_for("a healthy cluster", lambda: ns1.run("onemac status").startswith("OK"))


def wait_until_served_by(lab: Lab, hosts: list[str]) -> None:
    """Waits until every client gets an answer for an uncached name, from exactly these hosts."""

    def is_served() -> bool:
        queries = " ".join(f"{uuid.uuid4().hex}.any.example.org -b {client}" for client in CLIENTS)
        output = lab.machines["router"].attempt(f"timeout 5 kdig @{VIP} +nsid +retry=0 {queries}").stdout
        servers = set(re.findall(r'NSID: \w+ "(\w+)"', output))
        return output.count("192.0.2.80") == len(CLIENTS) and servers == set(hosts)

    wait_for(f"answers from {hosts}", is_served)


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
    upstream_entries = f"-p udp -d {ADDRESSES['primary']}"
    write(host, "/run/notrack.nft", fenced(GUIDE["Conntrack"], "text")[0])
    # The deletion fails if the cache misses have made no entries so far.
    host.run(f"nft -f /run/notrack.nft && conntrack -D {upstream_entries}")

    wait_until_served_by(lab, HOSTS)
    entries = host.run(f"conntrack -L {upstream_entries}")
    expect("cache misses make no conntrack entries", not entries, entries)


def cut_off_ns3(lab: Lab) -> None:
    """This lets a secondary's zone expire, and takes a resolver's upstream away."""
    lab.machines["primary"].run(f"ip route add blackhole {ADDRESSES['ns3']}")
    wait_until_served_by(lab, ["ns1", "ns2"])

    warnings = json.loads(lab.machines["ns1"].run("onemac status --json"))["warnings"]
    expect("the clients have moved, and the status says why", "unhealthy on ns3" in str(warnings), warnings)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path, help="the onemac binary, for example target/debug/onemac")
    parser.add_argument("path", choices=["authoritative", "resolvers"])
    arguments = parser.parse_args()

    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(arguments.binary, directory)
        lab = Lab(directory, cleanup)
        with lab.logs_on_failure():
            boot(lab)
            if arguments.path == "resolvers":
                follow(lab, "Resolvers")
                check_notrack(lab)
            else:
                follow(lab, "Authoritative servers")
            follow(lab, "Test the cluster")
            check_examples(lab.machines["ns1"])
            cut_off_ns3(lab)


if __name__ == "__main__":
    main()
