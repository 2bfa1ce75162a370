"""Two hosts that boot a Debian 13 root, and keep their disks through a reboot."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
from collections.abc import Iterator

from booted import BootedMachine, create_cgroup
from containers import BOTH, SLOW_CLIENT
from lab import (
    ADDRESSES,
    CLIENTS,
    TIMEOUT_S,
    VIP,
    Lab,
    expect,
    pasting,
    token_in,
    wait_for,
)

CONFIG = "/etc/onemac/cluster.yaml"
ROUTER6 = "2001:db8::1"
# See systemd(1).
POWER_OFF = signal.SIGRTMIN + 4
WEB_UNIT = "[Service]\nExecStart=busybox httpd -f -h /srv\n[Install]\nWantedBy=multi-user.target\n"


class Host(BootedMachine):
    def __init__(self, name: str, lab: Lab, root: pathlib.Path) -> None:
        self.root = root
        super().__init__(name, lab.directory, create_cgroup(lab))

    def init_command(self) -> list[str]:
        return [*super().init_command(), str(self.root)]

    def command(self, line: str) -> list[str]:
        # Podman must run within the host's cgroup namespace.
        enter_cgroup = 'mkdir -p "$0" && echo 0 >"$0/cgroup.procs" && exec "$@"'
        return ["sh", "-c", enter_cgroup, str(self.cgroup / "login"), *super().command(line)]

    def start_systemd(self) -> None:
        assert self.holder.stdin
        self.holder.stdin.close()
        wait_for(f"{self.name} to boot", lambda: self.attempt("systemctl is-active multi-user.target").returncode == 0)
        self.spawn("journal", "journalctl --follow --no-tail --output=short-precise")


class Pair:
    def __init__(self, lab: Lab, root: pathlib.Path, files: pathlib.Path) -> None:
        """Boots both hosts, and copies `files` to root's home directory."""
        self.lab = lab
        self.root = root
        self.hosts: dict[str, Host] = {}
        self.router = lab.machines["router"]
        self.router.run(f"ip address add {ROUTER6}/64 dev eth0 nodad")

        for name in sorted(BOTH):
            self.boot(name)
        for file in files.rglob("onemac*"):
            self.write(str(file.relative_to(files)), file.read_bytes())
        self.run("hostname >/srv/index.html")

    def boot(self, name: str) -> None:
        host = self.hosts[name] = self.lab.machines[name] = Host(name, self.lab, self.root)
        self.lab.cleanup.callback(host.power_off)
        self.lab.connect(host)

        number = ADDRESSES[name].split(".")[-1]
        host.run(f"ip address add 2001:db8::{number}/64 dev eth0 nodad; ip route add ::/0 via {ROUTER6}")
        host.start_systemd()

    def reboot(self) -> None:
        """Shuts web1 down, cuts the power of web2, and starts both again."""
        web1 = self.hosts["web1"]
        # nsenter stops itself when systemd stops its child, which would hold up the shutdown.
        web1.stop("journal")
        os.kill(web1.init, POWER_OFF)
        wait_for("web1 to shut down", lambda: web1.holder.poll() is not None)
        self.lab.cut_power("web2")

        for name in sorted(BOTH):
            self.boot(name)

    def run(self, line: str) -> str:
        return "".join(host.run(line) for host in self.hosts.values())

    def write(self, path: str, contents: str | bytes) -> None:
        for host in self.hosts.values():
            host.write(path, contents)

    def start_web_servers(self) -> None:
        self.write("/etc/systemd/system/web.service", WEB_UNIT)
        self.run("systemctl enable --now web")

    def create_cluster(self, init: str, join: str = "onemac join") -> None:
        token = token_in(self.hosts["web1"].run(init))
        self.hosts["web2"].run(pasting(token, join))
        # A busy test machine cannot keep the default lease.
        self.run(f"sed -i '1i timing: {{ lease: 3s }}' {CONFIG}")

    def expect_served(self, what: str, hosts: set[str] = BOTH) -> None:
        self.lab.wait_until_served_by(hosts)
        print(f"ok      {what}", flush=True)

    @contextlib.contextmanager
    def surviving_connection(self, host: Host, what: str) -> Iterator[None]:
        """Keeps a request to this host open meanwhile, and expects its reply afterwards."""
        client = next(it for it in CLIENTS if host.name in self.router.run(f"curl -s --interface {it} {VIP}"))
        command = [*self.router.command('exec "$@"'), "sh", sys.executable, "-c", SLOW_CLIENT, client]

        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as connection:
            assert connection.stdout
            connection.stdout.readline()
            yield
            reply = connection.communicate("\n", TIMEOUT_S)[0]
        expect(f"a connection survives {what}", reply.strip() == host.name, reply)
