#!/usr/bin/env python3
"""Takes a PostgreSQL pair through the situations in which an outdated primary could get clients, while they write."""

import argparse
import contextlib
import itertools
import json
import pathlib
import tempfile
import time

from guides import fenced, sections
from lab import ADDRESSES, Lab, expect, use_binary, wait_for
from postgresql_pair import BIN, HOOK, Host, Pair, Write

# Twice the time after which a second primary is barred.
BAR_S = 68
# Several times what a host needs to take clients, with the pair's lease and checks.
TAKEOVER_S = 12
LAG_S = 2
PROXY_PORT = 5433


def services_with_role_check() -> str:
    """Returns the guide's recipe, in which the operator promotes."""
    return fenced(sections("active-standby.md")["Follow the PostgreSQL primary"], "yaml")[0]


def services_with_hook(roles: str) -> str:
    """Returns a service like one imported from keepalived with `nopreempt`, in which a hook promotes."""
    return f"""services:
  - name: postgres
    ports: [5432]
    mode: single
    all_failed: silent
    cut_connections: true
    check: {{ type: exec, command: [{BIN}/pg_isready], user: postgres, interval: 1s, timeout: 1s, fall: 3, rise: 1 }}
    role_hooks: [{{ when: [{roles}], command: [{HOOK}], user: postgres }}]
"""


def expect_none_lost(what: str, writes: list[Write], host: Host) -> None:
    stored = set(host.query("select id from writes"))
    lost = [write for write in writes if write.id not in stored]
    expect(f"{host.name} has all {len(writes)} {what}", bool(writes) and not lost, f"{len(lost)} are lost")


def expect_no_return(pair: Pair, when: str) -> None:
    since_promotion = list(itertools.dropwhile(lambda write: write.server == pair.old.name, pair.writers.acknowledged()))
    stale = [write for write in since_promotion if write.server == pair.old.name]
    expect(f"clients do not return to the old primary {when}", not stale, f"it has acknowledged {len(stale)} writes")


def expect_new_primary_resumes(pair: Pair, when: str) -> None:
    """Lets the clients write again, and checks that all of their writes since the promotion are on the new primary."""
    before = len(pair.writers.acknowledged())
    wait_for("100 writes", lambda: len(pair.writers.acknowledged()) >= before + 100)
    expect_no_return(pair, when)

    # Replication is asynchronous, so the power cut may have cost the old primary's last writes.
    writes = [write for write in pair.writers.acknowledged() if write.server == pair.new.name]
    expect_none_lost("writes since its promotion", writes, pair.new)


def healthy_pair(lab: Lab) -> Pair:
    pair = Pair(lab, services_with_role_check())
    pair.start_replica(f"host={ADDRESSES[pair.old.name]}")
    return pair


def pair_after_failover(lab: Lab) -> Pair:
    """Returns a pair whose old primary has lost its power. Nobody makes it a replica, so it will boot as a primary."""
    pair = healthy_pair(lab)
    pair.old.cut_power()
    pair.new.promote()
    pair.writers.wait_for_writes(pair.new)
    wait_for("the failover to be stored", pair.new.is_settled)
    return pair


def boot_together(*hosts: Host) -> None:
    """Starts the agents in this order, but all before the first one can serve."""
    for host in hosts:
        host.boot()
        host.start_database()
    for host in hosts:
        host.machine.spawn("onemac", "onemac run")


def two_primaries(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    old, new = pair.old, pair.new

    old.power_on()
    deadline = time.monotonic() + BAR_S
    while not (headline := new.headline()).startswith("CRITICAL") and time.monotonic() < deadline:
        time.sleep(1)
    expect_no_return(pair, "when it boots")

    new.machine.stop("onemac")
    time.sleep(TAKEOVER_S)
    expect_no_return(pair, "when the new primary's agent stops")
    expect("two primaries are CRITICAL", headline.startswith("CRITICAL"), headline)

    old.machine.stop("onemac")
    old.machine.start("onemac")
    time.sleep(TAKEOVER_S)
    expect_no_return(pair, "when its own agent restarts")

    new.machine.start("onemac")
    expect_new_primary_resumes(pair, "when both agents run again")


def old_primary_boots_first(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    pair.new.cut_power()

    pair.old.power_on()
    time.sleep(TAKEOVER_S)
    expect_no_return(pair, "while it is alone")

    pair.new.power_on()
    expect_new_primary_resumes(pair, "when the new primary has booted too")


def new_primary_boots_first(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    pair.new.cut_power()

    boot_together(pair.new, pair.old)
    expect_new_primary_resumes(pair, "when it boots just after the new primary")


def slow_recovery(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    old, new = pair.old, pair.new
    new.cut_power()

    new.boot()
    new.start_slow_recovery()
    new.machine.start("onemac")
    old.power_on()
    time.sleep(BAR_S)
    expect_no_return(pair, "while the new primary recovers")

    new.end_recovery()
    expect_new_primary_resumes(pair, "after the recovery")


def rolling_reboot(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    old, new = pair.old, pair.new

    # The second host goes down before the first one can be barred.
    old.power_on()
    new.shut_down()
    time.sleep(TAKEOVER_S)
    expect_no_return(pair, "while the new primary reboots")

    new.power_on()
    expect_new_primary_resumes(pair, "after both reboots")


def old_server_only_stopped(lab: Lab) -> None:
    pair = pair_after_failover(lab)
    old, new = pair.old, pair.new

    # Stopping the server ends the bar, but does not keep it from starting at the next boot.
    old.power_on()
    wait_for("the report of two primaries", lambda: new.headline().startswith("CRITICAL"))
    old.stop_database()
    pair.wait_until_healthy()

    old.cut_power()
    new.cut_power()
    boot_together(old, new)
    expect_new_primary_resumes(pair, "after the blackout")


def healthy_pair_boots_together(lab: Lab) -> None:
    pair = healthy_pair(lab)
    old, new = pair.old, pair.new
    new.cut_power()
    old.cut_power()

    boot_together(new, old)
    pair.writers.wait_for_writes(old)
    pair.wait_until_healthy()
    expect_none_lost("acknowledged writes", pair.writers.acknowledged(), old)


def primary_reboots_alone(lab: Lab) -> None:
    pair = healthy_pair(lab)
    old = pair.old

    for go_down in (old.shut_down, old.cut_power):
        go_down()
        old.power_on()
        pair.writers.wait_for_writes(old)
        pair.wait_until_healthy()
        expect_none_lost("acknowledged writes", pair.writers.acknowledged(), old)


def drained_replica(lab: Lab) -> None:
    pair = Pair(lab, services_with_hook("active"))
    old, new = pair.old, pair.new
    pair.start_replica(f"host={ADDRESSES[old.name]}")

    # The operator hopes that the drain prevents a failover while the primary restarts.
    new.machine.run("onemac drain")
    old.stop_database()
    pair.writers.wait_for_writes(new)
    old.start_database()

    def is_old_primary_healthy() -> bool:
        hosts = json.loads(new.machine.run("onemac status --json"))["hosts"]
        return bool(hosts[0]["services"]["postgres"]["healthy"])

    wait_for("the old primary's check to pass", is_old_primary_healthy)
    time.sleep(TAKEOVER_S)
    expect_no_return(pair, "when its check passes again")

    pair.writers.wait_for_writes(new)
    expect_none_lost("acknowledged writes", pair.writers.acknowledged(), new)


def switchover(lab: Lab) -> None:
    pair = Pair(lab, services_with_hook("active, standby"))
    old, new = pair.old, pair.new

    proxy = pathlib.Path(__file__).resolve().with_name("delay_proxy.py")
    new.machine.spawn("proxy", f"python3 -B {proxy} {PROXY_PORT} {ADDRESSES[old.name]} 5432 {LAG_S}")
    pair.start_replica(f"host=127.0.0.1 port={PROXY_PORT} sslmode=disable gssencmode=disable")
    (lag_s,) = new.query("select extract(epoch from now() - pg_last_xact_replay_timestamp())")
    expect(f"the replica lags by {float(lag_s):.1f} s", float(lag_s) >= LAG_S)

    old.machine.run(f"onemac switchover {new.name} --service postgres")
    pair.writers.wait_for_writes(new)
    expect_none_lost("acknowledged writes", pair.writers.acknowledged(), new)
    expect_no_return(pair, "after the switchover")


TESTS = (
    two_primaries,
    old_primary_boots_first,
    new_primary_boots_first,
    slow_recovery,
    rolling_reboot,
    old_server_only_stopped,
    healthy_pair_boots_together,
    primary_reboots_alone,
    drained_replica,
    switchover,
)


def main() -> None:
    tests = {test.__name__: test for test in TESTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("names", nargs="*", help=f"the default is all of them: {', '.join(tests)}")
    arguments = parser.parse_args()
    for name in arguments.names:
        if name not in tests:
            parser.error(f"unknown test {name}; choose from {', '.join(tests)}")

    for name in arguments.names or tests:
        print(f"== {name}", flush=True)
        with contextlib.ExitStack() as cleanup:
            directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            use_binary(arguments.binary, directory)
            lab = Lab(directory, cleanup)
            with lab.logs_on_failure():
                tests[name](lab)


if __name__ == "__main__":
    main()
