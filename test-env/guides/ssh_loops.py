#!/usr/bin/env python3
"""Pastes the blocks of manage-hosts.md and rotate-the-secret.md into a shell on one host of a cluster, and lets hosts fail half-way.

Needs root, nginx and curl.
"""

import argparse
import contextlib
import json
import pathlib
import re
import subprocess
import tempfile
from typing import Any

import guides
from lab import (
    ADDRESSES,
    TIMEOUT_S,
    VIP,
    Lab,
    Machine,
    expect,
    pasting,
    token_in,
    use_binary,
    wait_for,
)
from remote import Remote

ALL = {"web1", "web2", "web3", "web4"}
SYSCTLS = "/etc/sysctl.d/60-onemac-nonlocal-bind.conf"


def paste(lab: Lab, guide: str, hosts: str) -> tuple[bool, str]:
    """Types the guide's block, with these hosts, into an interactive shell on web1. Returns whether it succeeded, and its output."""
    (block,) = guides.blocks(guide, "sh")
    block, replaced = re.subn(r'hosts="[^"]*"', f'hosts="{hosts}"', block)
    expect("the block has one list of hosts", replaced == 1)

    # A session of its own keeps the shell away from the terminal of whoever runs the test.
    shell = lab.machines["web1"].command("HISTFILE= PS1= PS2= exec setsid --wait bash --norc --noediting -i")
    typed = block + 'echo "the block has exited with $?"\n'
    output = subprocess.run(shell, input=typed, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=2 * TIMEOUT_S, check=False).stdout

    exit_codes = re.findall(r"the block has exited with (\d+)", output)
    expect("the shell is still open", len(exit_codes) == 1, output)
    return exit_codes == ["0"], output


def secrets_in_file(host: Machine) -> list[str]:
    """Returns the secrets in a host's file, with the newest one first."""
    return re.findall(r"^[0-9a-f]{64}$", (host.etc / "secret.key").read_text(), re.MULTILINE)


def status(host: Machine) -> dict[str, Any]:
    return json.loads(host.run("onemac status --json"))


def hosts_up(host: Machine) -> set[str]:
    return {entry["name"] for entry in status(host)["hosts"] if entry["alive"]}


def start_pair(lab: Lab) -> None:
    web1, web2 = lab.boot_web_server("web1"), lab.boot_web_server("web2")
    token = token_in(web1.run(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']} --service web"))
    web2.run(pasting(token))
    # `init` does not write this file where it finds itself in a container.
    web1.run(f"mkdir -p /etc/sysctl.d && echo net.ipv4.ip_nonlocal_bind=1 >{SYSCTLS}")

    for host in web1, web2:
        # A busy test machine can keep this lease.
        host.run("echo 'timing: { lease: 3s }' >>/etc/onemac/cluster.yaml")
        host.start("onemac")
    lab.wait_until_served_by({"web1", "web2"})


def add_hosts(lab: Lab, remote: Remote) -> None:
    web1 = lab.machines["web1"]
    config = web1.etc / "cluster.yaml"
    for name in "web3", "web4":
        lab.boot_web_server(name)
        entry = f'  - {{ name: {name}, gossip: "{ADDRESSES[name]}:7953", interface: eth0 }}\n'
        config.write_text(config.read_text().replace("\nhosts:\n", f"\nhosts:\n{entry}"))

    remote.fails = lambda line: line.startswith("ssh web4")
    succeeded, output = paste(lab, "manage-hosts.md", "web3 web4")
    expect("the block stops at the second new host", not succeeded and "lost connection" in output, output)
    expect("the old hosts keep their configuration", len(status(web1)["hosts"]) == 2)
    lab.wait_until_served_by({"web1", "web2"})

    remote.fails = lambda _: False
    succeeded, output = paste(lab, "manage-hosts.md", "web3 web4")
    expect("the block adds both hosts when it is pasted again", succeeded, output)
    lab.wait_until_served_by(ALL)
    lab.machines["web4"].run(f"test -e {SYSCTLS} && grep -x 1 /proc/sys/net/ipv4/ip_nonlocal_bind")


def rotate_secret(lab: Lab, remote: Remote) -> None:
    web1, web3, web4 = (lab.machines[name] for name in ("web1", "web3", "web4"))
    (old,) = secrets_in_file(web1)

    def rotate(hosts: str = "web2 web3 web4") -> tuple[bool, str]:
        return paste(lab, "rotate-the-secret.md", hosts)

    def expect_old_secret_kept(what: str, outcome: tuple[bool, str], message: str) -> None:
        succeeded, output = outcome
        expect(what, not succeeded and message in output, output)
        expect("every host still has the old secret", all(old in secrets_in_file(lab.machines[name]) for name in ALL))

    remote.fails = lambda line: line.startswith("ssh web3")
    expect_old_secret_kept("the block stops at a host that fails after the copy", rotate(), "lost connection")
    expect("it has not touched the next host", secrets_in_file(web4) == [old])
    new = secrets_in_file(web1)[0]

    remote.fails = lambda _: False
    expect_old_secret_kept("it stops if a running host is not listed", rotate("web2 web3"), "Stopped:")

    web4.stop("onemac")
    wait_for("web1 to miss the stopped host", lambda: "web4" not in hosts_up(web1))
    expect_old_secret_kept("it stops if that host is down", rotate("web2 web3"), "Stopped:")
    web4.start("onemac")
    lab.wait_until_served_by(ALL)

    remote.fails = lambda line: "web3" in line and secrets_in_file(web1) == [new]
    succeeded, output = rotate()
    expect("it stops at a host that fails while the old secret is removed", not succeeded and "lost connection" in output, output)
    expect("it has added no further secret", secrets_in_file(web3) == [new, old])

    remote.fails = lambda _: False
    succeeded, output = rotate()
    expect("it succeeds when it is pasted again", succeeded, output)
    (newest,) = secrets_in_file(web1)
    expect("the secret has changed", newest != old)
    for name in sorted(ALL):
        host = lab.machines[name]
        expect(f"{name} has only the new secret", secrets_in_file(host) == [newest] and len(status(host)["secrets"]) == 1)
    lab.wait_until_served_by(ALL)

    shown = "\n".join([*remote.log, output])
    expect("no secret was on a command line or in the output", not any(secret in shown for secret in (old, new, newest)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path, help="the onemac binary, for example target/debug/onemac")
    arguments = parser.parse_args()

    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(arguments.binary, directory)
        lab = Lab(directory, cleanup)
        remote = Remote(lab)
        with lab.logs_on_failure():
            start_pair(lab)
            add_hosts(lab, remote)
            rotate_secret(lab, remote)


if __name__ == "__main__":
    main()
