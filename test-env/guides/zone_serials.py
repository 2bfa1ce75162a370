"""Lets a Knot primary notify the VIP of the authoritative cluster in docs/how-to/nameservers.md. Run it as root.

Knot sends NOTIFY over TCP, so only one host learns of an update.
"""

import json
import re
import time

from lab import ADDRESSES, Lab, Machine, expect, wait_for
from nameservers import (
    CONFIG,
    HOSTS,
    boot,
    expect_passing_checks,
    follow,
    run_in_lab,
    write,
)

# How long a host may be behind without a warning.
MAX_LAG_S = 300

# The primary signs example.org. It notifies every host of changes to busy.test.
PRIMARY_CONFIG = """\
server:
    rundir: /run
    listen: 192.0.2.200
database:
    storage: /run
remote:
  - id: vip
    address: 192.0.2.53
  - id: ns1
    address: 192.0.2.11
  - id: ns2
    address: 192.0.2.12
  - id: ns3
    address: 192.0.2.13
acl:
  - id: hosts
    address: 192.0.2.11-192.0.2.13
    action: transfer
template:
  - id: default
    file: /run/zone
    zonefile-sync: -1
    acl: hosts
zone:
  - domain: example.org
    dnssec-signing: on
    notify: vip
  - domain: busy.test
    notify: [ns1, ns2, ns3]
  - domain: signed.test
"""
ZONE = "@ 3600 SOA ns hostmaster 1 86400 7200 3600000 3600\n@ 3600 NS ns\nns 3600 A 192.0.2.53\n*.any 3600 A 192.0.2.80\n"
# Every host signs signed.test itself.
FURTHER_ZONES = """\
  - domain: busy.test
    master: primary
  - domain: signed.test
    master: primary
    dnssec-signing: on
"""
CHECKS = """\
    check:
      - { type: dns, query: example.org, record: SOA }
      - { type: dns, query: busy.test, record: SOA }
      - { type: dns, query: signed.test, record: SOA }
"""


def serials(observer: Machine, zone: str) -> dict[str, int]:
    """Returns each host's serial in the observer's metrics."""
    pattern = rf'(?m)^onemac_host_zone_serial{{.*host="(\w+)",service="dns",zone="{zone}"}} (\d+)'
    return {host: int(serial) for host, serial in re.findall(pattern, observer.run("onemac metrics"))}


def served_serials(lab: Lab, zone: str) -> dict[str, int]:
    router = lab.machines["router"]
    return {name: int(router.run(f"kdig +short @{ADDRESSES[name]} {zone} SOA").split()[2]) for name in HOSTS}


def wait_for_metrics(lab: Lab, zone: str, different_serials: int) -> dict[str, int]:
    """Waits until the servers have this many different serials, and every host's metrics show them."""

    def are_shown() -> bool:
        served = served_serials(lab, zone)
        return len(set(served.values())) == different_serials and all(serials(lab.machines[name], zone) == served for name in HOSTS)

    wait_for(f"{different_serials} serial(s) of {zone} in all metrics", are_shown)
    return served_serials(lab, zone)


def update(lab: Lab, zone: str) -> None:
    knotc = "knotc -c /run/knot.conf"
    record = f"t{time.monotonic_ns()} 60 A 192.0.2.7"
    lab.machines["primary"].run(f"{knotc} zone-begin {zone} && {knotc} zone-set {zone} {record} && {knotc} zone-commit {zone}")


def warnings(host: Machine) -> list[str]:
    entries = json.loads(host.run("onemac status --json"))["warnings"]
    return sorted(entry["what"] for entry in entries if entry["code"] == "zone-behind")


def start_cluster(lab: Lab) -> None:
    boot(lab, PRIMARY_CONFIG, ZONE)
    follow(lab, "Authoritative servers")
    wait_for_metrics(lab, "example.org", different_serials=1)


def add_zones(lab: Lab) -> None:
    for name in HOSTS:
        host = lab.machines[name]
        write(host, "/etc/knot/knot.conf", host.run("cat /etc/knot/knot.conf") + FURTHER_ZONES)
        host.run("knotc reload && knotc --blocking zone-refresh")

    ns1 = lab.machines["ns1"]
    write(ns1, CONFIG, re.sub(r"(?m)^    check:.*\n", CHECKS, ns1.run(f"cat {CONFIG}")))
    ns1.run("onemac apply")
    expect_passing_checks(lab, "all zones are checked")


def catch_up(lab: Lab) -> None:
    for name in HOSTS:
        lab.machines[name].run("knotc zone-refresh example.org")
    wait_for_metrics(lab, "example.org", different_serials=1)


def metrics(lab: Lab) -> None:
    start_cluster(lab)
    update(lab, "example.org")
    wait_for_metrics(lab, "example.org", different_serials=2)

    found = [warnings(lab.machines[name]) for name in HOSTS]
    expect("a short lag is shown without a warning", not any(found), found)
    catch_up(lab)


def keep_busy_until(lab: Lab, end: float) -> None:
    """Changes busy.test every few seconds, during which no host may warn."""
    while time.monotonic() < end:
        update(lab, "busy.test")
        found = warnings(lab.machines["ns1"])
        # On a busy machine, the status may have been read after the end.
        if found and time.monotonic() < end:
            raise SystemExit(f"a warning came too early: {found}")
        time.sleep(3)


def warning(lab: Lab) -> None:
    start_cluster(lab)
    add_zones(lab)
    hosts = [lab.machines[name] for name in HOSTS]

    # This happens first, so that a false warning about it would come before the true one.
    wait_for_metrics(lab, "signed.test", different_serials=1)
    hosts[0].run("knotc zone-sign signed.test")
    wait_for_metrics(lab, "signed.test", different_serials=2)

    updated_at = time.monotonic()
    update(lab, "example.org")
    served = wait_for_metrics(lab, "example.org", different_serials=2)
    newest = max(served, key=lambda name: served[name])

    keep_busy_until(lab, updated_at + MAX_LAG_S / 2)
    for host in hosts:
        host.run("onemac restart")
    keep_busy_until(lab, updated_at + MAX_LAG_S)

    expected = [
        f"{name} has been behind on zone example.org of service dns for over 5 minutes: "
        f"it has serial {served[name]}, and {newest} has {served[newest]}"
        for name in HOSTS
        if name != newest
    ]
    wait_for(f"every host to say {expected}", lambda: all(warnings(host) == expected for host in hosts))

    status = json.loads(hosts[0].run("onemac status --json"))
    expect("no clients have moved", all(host["slices"]["dns"] for host in status["hosts"]), status["hosts"])
    print(hosts[0].run("onemac status"))

    catch_up(lab)
    wait_for("the warnings to end", lambda: not any(warnings(host) for host in hosts))


if __name__ == "__main__":
    run_in_lab(__doc__, [metrics, warning])
