"""Follows the manual on two booted Debian 13 hosts. test-env/release-tests/debian13 calls this."""

import argparse
import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

import containers
from booted_pair import Host, Pair
from containers import GUIDE, is_clean, typed
from docker_servers import docker
from guides import ROOT, fenced, sections
from lab import ADDRESSES, CLIENTS, TIMEOUT_S, VIP, Lab, expect, wait_for

INIT = f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']} --service web"
# The test machine may not let Podman set its default limits.
CONTAINERS_CONF = """[containers]
pids_limit = 0
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
"""


def check_container(pair: Pair, enter: str, update: str) -> None:
    """`enter` runs a command in the agent's container, and `update` replaces that container."""
    web2 = pair.hosts["web2"]
    pair.expect_served("the containers serve")
    wait_for("the doctor to find no problem", lambda: web2.attempt(f"{enter} onemac doctor").returncode == 0)

    mounts = web2.run(f"{enter} cat /proc/mounts")
    expect("the run directory is not on a disk", " /run/onemac tmpfs " in mounts, mounts)

    web2.run(f"{enter} onemac drain --wait")
    old_process = web2.run("pidof onemac")
    web2.run(update)
    wait_for("the new agent to be drained", lambda: "drained" in web2.attempt(f"{enter} onemac status --check").stdout)
    expect("the container is a new one", set(old_process.split()).isdisjoint(web2.run("pidof onemac").split()))
    pair.expect_served("a drain outlasts an image update", {"web1"})

    web2.run(f"{enter} onemac resume")
    pair.expect_served("the host resumes")
    pair.reboot()
    pair.expect_served("the containers start at boot")


def compose(pair: Pair) -> None:
    load, init, join, start = fenced(GUIDE["Start a pair with Docker Compose"], "sh")
    pair.start_web_servers()
    pair.write("compose.yml", (ROOT / "examples/containers/compose.yml").read_text())
    pair.run(f"systemctl enable --now docker; {load}")
    pair.create_cluster(init, join)

    up, doctor = start.splitlines()
    pair.run(up)
    retag = "docker tag $(docker compose config --images) next; sed -i 's/image: .*/image: next/' compose.yml"
    check_container(pair, doctor.removesuffix(" onemac doctor"), f"{retag}; {up}")

    wait_for("Docker's health checks", lambda: pair.run("docker ps").count("(healthy)") == len(pair.hosts))
    pair.run("docker compose down")
    expect("the hosts are clean afterwards", all(map(is_clean, pair.hosts.values())))


def podman(pair: Pair) -> None:
    pair.start_web_servers()
    pair.write("/etc/containers/containers.conf", CONTAINERS_CONF)
    pair.run(f"{containers.LOAD}; {containers.MKDIR}")
    pair.create_cluster(typed(containers.INIT), typed(containers.JOIN))

    pair.run(typed(containers.START))
    pair.run(containers.AT_BOOT)
    check_container(pair, "podman exec onemac", typed(f"{containers.STOP}; {containers.REMOVE}; {containers.START}"))


def change_rpm(pair: Pair, host: Host, package: str) -> None:
    pid = host.run("systemctl show --value --property MainPID onemac").strip()
    poll = pair.router.command(f"{sys.executable} {ROOT}/test-env/guides/clients.py {VIP} {' '.join(CLIENTS[:4])}")

    with subprocess.Popen(poll, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:
        with pair.surviving_connection(host, f"the change to {package} on {host.name}"):
            output = host.run(f"rpm --upgrade --oldpackage --nodeps {package} 2>&1")
            pair.lab.wait_until_served_by(containers.BOTH)
        replies = [reply for _, _, reply in json.loads(clients.communicate(timeout=TIMEOUT_S)[0])]

    # A busy machine makes requests time out too, so this is not asserted.
    print(f"        {replies.count(None)} of {len(replies)} requests failed", flush=True)
    binary = host.run(f"readlink /proc/{pid}/exe").strip()
    expect("the same process runs the new binary", binary == "/usr/sbin/onemac", f"{binary}\n{output}")


def rpm(pair: Pair) -> None:
    pair.start_web_servers()
    # RPM's database does not know Debian's libraries.
    pair.run("rpm --install --nodeps previous/*.rpm")
    pair.create_cluster(INIT)
    pair.run("systemctl enable --now onemac")
    pair.expect_served("the RPM's unit serves")

    for package in "./*.rpm", "previous/*.rpm", "./*.rpm":
        for host in pair.hosts.values():
            change_rpm(pair, host, package)
    pair.reboot()
    pair.expect_served("the unit is still enabled after these changes")

    pair.hosts["web2"].run("rpm --erase onemac")
    pair.expect_served("a removal hands the clients over", {"web1"})
    pair.hosts["web1"].run("rpm --erase onemac")
    wait_for("both hosts to be clean", lambda: all(map(is_clean, pair.hosts.values())))
    leftovers = pair.run("find /etc/systemd -name 'onemac*'")
    expect("the removal leaves no rules, interfaces or enabled units", not leftovers, leftovers)


def units(pair: Pair) -> None:
    pair.start_web_servers()
    pair.run("dpkg --install onemac_*.deb")
    pair.create_cluster(INIT)
    pair.run("systemctl enable --now onemac")

    web1 = pair.hosts["web1"]
    bgp = sections("bgp.md")["Set up the hosts"]
    for path, contents in re.findall(r"```\w+ (/\S+)\n(.*?)```", bgp, re.DOTALL):
        web1.write(path, contents)
    web1.run("".join(fenced(bgp, "sh")))

    conntrack = sections("nameservers.md")["Conntrack"]
    web1.write("/etc/onemac/notrack.nft", (ROOT / "examples/nameservers/notrack.nft").read_text())
    web1.run("".join(fenced(conntrack, "sh")))

    pair.reboot()
    pair.expect_served("the pair serves after a reboot")
    web1 = pair.hosts["web1"]
    expect("the notrack rules are loaded", "dns_notrack" in web1.run("nft list tables"))

    wait_for("BIRD to have the route", lambda: "blackhole" in web1.run("birdc show route"))
    web1.run("systemctl stop announce-vip")
    expect("the route ends with its unit", "blackhole" not in web1.run("birdc show route"))


def keep_journals(lab: Lab, logs: pathlib.Path) -> None:
    logs.mkdir(parents=True, exist_ok=True)
    for journal in lab.directory.glob("*.log"):
        shutil.copy(journal, logs)


def main() -> None:
    tests = {test.__name__: test for test in [docker, compose, podman, rpm, units]}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=pathlib.Path, help="a Debian 13 root")
    parser.add_argument("files", type=pathlib.Path, help="the directory with the packages and the image")
    parser.add_argument("logs", type=pathlib.Path, help="the directory for the journals")
    parser.add_argument("names", nargs="*", help="the tests to run; the default is all of them")
    arguments = parser.parse_args()
    for name in set(arguments.names) - tests.keys():
        parser.error(f"unknown test {name}; choose from {', '.join(tests)}")

    for name in arguments.names or tests:
        print(f"== {name}", flush=True)
        with contextlib.ExitStack() as cleanup:
            lab = Lab(pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
            cleanup.callback(keep_journals, lab, arguments.logs / name)
            with lab.logs_on_failure():
                tests[name](Pair(lab, arguments.root, arguments.files))


if __name__ == "__main__":
    main()
