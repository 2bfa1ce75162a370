#!/usr/bin/env python3
"""Runs the README's quick start on two hosts in network namespaces, and then cuts the power of one of them.

The commands are read from the README. The script fails if a command fails, if clients are not
served as the README says, or if the quoted `onemac status` output differs from the real output.
It then runs some of the how-to guides on the same cluster (see guides.py).
With --write, it instead updates that output in the README and draws docs/failover.svg.

The hosts have no systemd, so its commands are emulated here. test-env/release-tests/package tests the real package
and its systemd unit. Needs root, nginx and curl.
"""

import argparse
import contextlib
import difflib
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time

import guides
from clients import INTERVAL_S
from lab import CLIENTS, TIMEOUT_S, VIP, Lab, Machine, pasting, token_in, use_binary

README = guides.ROOT / "README.md"
CLIENTS_SCRIPT = guides.ROOT / "test-env/guides/clients.py"
CHART_SCRIPT = guides.ROOT / "docs/tools/chart.py"
CHARTED_CLIENTS = CLIENTS[:12]
BOTH = {"web1", "web2"}
# The first line of a block of commands says where to run it.
PLACES = {"# on both hosts": sorted(BOTH), "# on web1": ["web1"], "# on web2": ["web2"], "# on a client": ["router"]}


def execute(lab: Lab, machine: Machine, line: str) -> None:
    print(f"{machine.name}# {line}", flush=True)
    match line.split():
        case ["systemctl", "enable", _]:
            pass
        case ["systemctl", "start" | "restart", service] | ["systemctl", "enable", "--now", service]:
            machine.start(service)
        case ["systemctl", "stop", service]:
            machine.stop(service)
        case ["onemac", "init", *_]:
            lab.token = token_in(machine.run(line))
        case ["onemac", "join"]:
            machine.run(pasting(lab.token, line))
        case _:
            machine.run(line)


def normalise(status: str) -> list[str]:
    """Masks what differs from run to run: packet rates, times, durations, view IDs and conntrack usage."""
    status = re.sub(r"\(since [^)]+\)", "(since N)", status)
    status = re.sub(r"(unknown|[\d,]+)(?= +(un)?healthy$)", "N", status, flags=re.MULTILINE)
    status = re.sub(r"[\d.]+ m?s\b|\b[0-9a-f]{8}\b", "N", status)
    lines = [re.sub(r"\d+", "N", line) if "conntrack" in line.lower() else line for line in status.splitlines()]
    return [" ".join(line.split()) for line in lines]


def check_output(machine: Machine, command: str, quoted: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while (real := normalise(machine.run(command))) != normalise(quoted):
        if time.monotonic() > deadline:
            diff = "\n".join(difflib.unified_diff(normalise(quoted), real, "README.md", command, lineterm=""))
            raise SystemExit(f"{diff}\nThe README is out of date. Run test-env/guides/quickstart.py --write to update it.")
        time.sleep(0.5)


def quick_start(lab: Lab, write: bool) -> None:
    readme = README.read_text()
    section = readme.split("\n## Quick start\n")[1].split("\n## ")[0]
    outputs = 0
    for block in re.finditer(r"```(\w+)\n(.*?)```", section, re.DOTALL):
        language, body = block.groups()
        first, _, rest = body.partition("\n")
        if language == "console":
            lab.wait_until_served_by({host for host in BOTH if "nginx" in lab.machines[host].services})
            host, command = first.split("# ")
            outputs += 1
            if write:
                # Wait for the steady state, in which handovers have finished and the traffic has been measured.
                time.sleep(25)
                before, _, after = readme.rpartition(block[0]) if outputs > 1 else readme.partition(block[0])
                readme = f"{before}```console\n{first}\n{lab.machines[host].run(command)}```{after}"
            else:
                check_output(lab.machines[host], command, rest)
        else:
            for host in PLACES[first]:
                for line in rest.splitlines():
                    execute(lab, lab.machines[host], line)
    if outputs != 2:
        raise SystemExit(f"expected the README to quote two outputs, but found {outputs}")
    lab.wait_until_served_by(BOTH)
    if write:
        README.write_text(readme)


def check_failover(lab: Lab) -> None:
    lab.cut_power("web2")
    lab.wait_until_served_by({"web1"})
    lab.boot_web_server("web2").start("onemac")
    lab.wait_until_served_by(BOTH)


def record_failover(lab: Lab) -> str:
    """Returns a chart of the clients' requests while web2 fails and comes back."""
    command = lab.machines["router"].command(f"{sys.executable} {CLIENTS_SCRIPT} {VIP} {' '.join(CHARTED_CLIENTS)}")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:
        time.sleep(2.5)
        events = [(time.monotonic(), "web2 loses power")]
        lab.cut_power("web2")
        time.sleep(3.5)
        events.append((time.monotonic(), "web2 starts again"))
        lab.boot_web_server("web2").start("onemac")
        time.sleep(3.5)
        samples = json.loads(clients.communicate()[0])

    recording = json.dumps({"samples": samples, "events": events, "interval_s": INTERVAL_S})
    return subprocess.check_output([sys.executable, CHART_SCRIPT], input=recording, text=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=pathlib.Path, help="the onemac binary, for example target/debug/onemac")
    parser.add_argument("--write", action="store_true", help="update the README and docs/failover.svg")
    arguments = parser.parse_args()
    for program in ["nginx", "curl"]:
        if not shutil.which(program):
            raise SystemExit(f"{program} is not installed")
    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(arguments.binary, directory)
        lab = Lab(directory, cleanup)
        with lab.logs_on_failure():
            for host in sorted(BOTH):
                # The lab tells the hosts apart by this page.
                lab.boot(host).run("hostname > /var/www/html/index.html")
            quick_start(lab, arguments.write)
            if arguments.write:
                (guides.ROOT / "docs/failover.svg").write_text(record_failover(lab))
            else:
                check_failover(lab)
                guides.change_the_configuration(lab)
                guides.director_mode(lab)
                guides.witness(lab)


if __name__ == "__main__":
    main()
