#!/usr/bin/env python3
"""Runs docs/how-to/containers.md with Podman on two hosts in network namespaces. test-env/release-tests/artefacts calls this."""

import argparse
import contextlib
import pathlib
import re
import subprocess
import sys
import tempfile

import guides
from lab import (
    CLIENTS,
    TIMEOUT_S,
    VIP,
    Lab,
    Machine,
    expect,
    pasting,
    token_in,
    wait_for,
)

BOTH = {"web1", "web2"}
# These machines have no systemd, and must not change the real machine's cgroups.
CONTAINERS_CONF = """[containers]
cgroups = "disabled"
log_driver = "k8s-file"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "crun"
"""
STORAGE_CONF = '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n'
# Sends half of a request, and the rest when it gets a line on standard input.
SLOW_CLIENT = f"""import socket, sys
connection = socket.create_connection(('{VIP}', 80), {TIMEOUT_S}, (sys.argv[1], 0))
connection.sendall(b'GET / HTTP/1.0\\r\\n')
print('connected', flush=True)
input()
connection.sendall(b'\\r\\n')
print(connection.makefile().read().split()[-1])
"""
GUIDE = guides.sections("containers.md")
*STEPS, AT_BOOT = guides.fenced(GUIDE["Start a pair with Podman"], "sh")
LOAD, MKDIR, OPTIONS, INIT, JOIN, START, DOCTOR = "".join(STEPS).splitlines()
STOP, REMOVE = guides.fenced(GUIDE["Update the image"], "sh")[0].splitlines()


def typed(line: str) -> str:
    return f"{OPTIONS}; {line}"


def boot(lab: Lab, name: str, release: pathlib.Path) -> Machine:
    host = lab.boot_web_server(name)
    host.run("for place in /var/lib /dev/shm; do mount -t tmpfs none $place; done; mount -t cgroup2 none /sys/fs/cgroup")
    host.run("mkdir /var/lib/nginx")
    host.run(f"echo '{CONTAINERS_CONF}' >/etc/containers/containers.conf")
    host.run(f"echo '{STORAGE_CONF}' >/etc/containers/storage.conf")
    host.run(f"cd {release} && {LOAD} && {MKDIR}")
    return host


def is_clean(host: Machine) -> bool:
    return "onemac" not in host.run("ip link; nft list tables")


def replace_container(lab: Lab, host: Machine) -> None:
    client = next(it for it in CLIENTS if host.name in lab.machines["router"].run(f"curl -s --interface {it} {VIP}"))
    command = [*lab.machines["router"].command('exec "$@"'), "sh", sys.executable, "-c", SLOW_CLIENT, client]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as connection:
        expect("a client has an open connection", bool(connection.stdout and connection.stdout.readline()))
        stop = subprocess.Popen(host.command(STOP), stdout=subprocess.DEVNULL)
        lab.wait_until_served_by(BOTH - {host.name})
        expect("the stopping container waits for it", stop.poll() is None)
        reply = connection.communicate("\n", TIMEOUT_S)[0]
    expect("the connection survives", reply.strip() == host.name, reply)
    expect("the container stops and leaves nothing behind", stop.wait(TIMEOUT_S) == 0 and is_clean(host))
    host.run(typed(f"{REMOVE} && {START}"))
    lab.wait_until_served_by(BOTH)


def read_only_mounts(lab: Lab, host: Machine) -> None:
    """Runs on the last host, after it has been stopped."""
    once = START.replace("--detach", "--rm").replace("--restart always", "")
    said = host.attempt(typed(once).replace("--security-opt unmask=/proc/sys", ""))
    is_clear = "unmask=/proc/sys" in said.stderr and "another program" not in said.stderr
    expect("a read-only /proc/sys is explained", said.returncode == 1 and is_clear and is_clean(host), said)

    host.run("podman secret create onemac /etc/onemac/secret.key")
    config = host.etc / "cluster.yaml"
    check = """{ type: exec, user: nobody, command: [/bin/sh, -c, 'test "$(id -u)" = 65534'] }"""
    config.write_text(config.read_text().replace("secret.key", "/run/secrets/onemac").replace("{ type: http, status: 200-499 }", check))
    host.run(typed(START.replace("--init", "--secret onemac")).replace(":/etc/onemac", ":/etc/onemac:ro"))
    lab.wait_until_served_by({host.name})
    mode = host.run("podman exec onemac ls -l /run/secrets/onemac")
    expect("a secret with mode 0444 is accepted", mode.startswith("-r--r--r--"), mode)
    healthy = "podman exec onemac onemac status"
    expect("an exec check runs as another user", "unhealthy" not in host.run(healthy), host.run(healthy))
    edit = "sed s/name:.web1,/\\&\\ weight:\\ 2,/ /etc/onemac/cluster.yaml >/tmp/new.yaml"
    said = host.attempt(f"podman exec onemac sh -c '{edit} && onemac apply /tmp/new.yaml'")
    expect("apply explains a read-only config", said.returncode == 1 and "mounted read-only" in said.stderr, said)
    host.run(STOP)
    expect("the last host also cleans up without --init", is_clean(host))


def run_guide(lab: Lab, release: pathlib.Path) -> None:
    web1, web2 = (boot(lab, name, release) for name in sorted(BOTH))
    token = token_in(web1.run(typed(INIT)))
    web2.run(pasting(token, typed(JOIN)))
    for host in web1, web2:
        host.run(typed(START))
    lab.wait_until_served_by(BOTH)
    wait_for("the doctor to find no problem", lambda: web1.attempt(DOCTOR).returncode == 0)
    report = web1.run(DOCTOR)
    notes = [line for line in report.splitlines() if line.startswith("note:") and not re.search("clock|no health check:", line)]
    expect("the pair serves, and the doctor raises no alarm", not notes, report)
    web1.run("podman exec onemac onemac status --check")

    lab.cut_power("web2")
    lab.wait_until_served_by({"web1"})
    web2 = boot(lab, "web2", release)
    web2.run(typed(START))
    lab.wait_until_served_by(BOTH)
    print("ok      the pair survives a power cut", flush=True)

    replace_container(lab, web2)
    for host in web2, web1:
        host.run(f"{STOP} && {REMOVE}")
    expect("the last host cleans up", is_clean(web1))
    read_only_mounts(lab, web1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=pathlib.Path, help="the directory that has the image")
    release = parser.parse_args().release.resolve(strict=True)
    with contextlib.ExitStack() as cleanup:
        lab = Lab(pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        try:
            run_guide(lab, release)
        except SystemExit:
            for name in BOTH & lab.machines.keys():
                print(f"--- {name}", lab.machines[name].attempt("podman logs --tail 20 onemac 2>&1").stdout, sep="\n")
            raise


if __name__ == "__main__":
    main()
