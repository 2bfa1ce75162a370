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


def two_primaries(lab: Lab) -> None:
    pair = Pair(lab, services_with_role_check())
    old, new = pair.old, pair.new
    pair.start_replica(f"host={ADDRESSES[old.name]}")

    lab.cut_power(old.name)
    new.promote()
    pair.writers.wait_for_writes(new)

    # Debian starts the database at boot, and nobody has made it a replica.
    old.boot()
    old.start_database()
    old.machine.start("onemac")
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
    pair.writers.wait_for_writes(new)
    expect_no_return(pair, "when both agents run again")
    # Replication is asynchronous, so the power cut may have cost the old primary's last writes.
    expect_none_lost("writes since its promotion", [write for write in pair.writers.acknowledged() if write.server == new.name], new)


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


def main() -> None:
    tests = {test.__name__: test for test in (two_primaries, drained_replica, switchover)}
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
