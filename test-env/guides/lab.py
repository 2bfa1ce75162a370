"""The network of the README's quick start, built from namespaces: hosts, a switch, and a router with clients behind it."""

import contextlib
import os
import pathlib
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator

ADDRESSES = {
    "router": "192.0.2.1",
    "web1": "192.0.2.11",
    "web2": "192.0.2.12",
    "witness": "192.0.2.13",
    "real1": "192.0.2.21",
    "real2": "192.0.2.22",
    "cp1": "192.0.2.31",
    "cp2": "192.0.2.32",
    "cp3": "192.0.2.33",
    "web3": "192.0.2.14",
    "workstation": "192.0.2.40",
    "fw1": "192.0.2.2",
    "fw2": "192.0.2.3",
    "web4": "192.0.2.15",
}
VIP = "192.0.2.80"
# The secret, and so the client hash, is random. With this many clients, every server is sure to get some.
CLIENTS = [f"198.51.100.{number}" for number in range(1, 49)]
CLIENT_NETWORK = "198.51.100.0/24"
# Generous, because a busy machine must not make the test fail.
TIMEOUT_S = 90
UNSHARE = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child"]


def token_in(output: str) -> str:
    """Finds the token in the output of `onemac init`."""
    (token,) = (word for word in output.split() if word.startswith(("onemac2_", "onemac3_")))
    return token


def pasting(token: str, join: str = "onemac join") -> str:
    """Returns a command that passes the token to `join` through a pipe, where a user has a terminal."""
    return f"echo {token} | ({join.replace(' -it ', ' -i ')})"


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {what}")
        time.sleep(0.2)


def expect(what: str, holds: bool, details: object = "") -> None:
    if not holds:
        raise SystemExit(f"BROKEN  {what}\n{details}")
    print(f"ok      {what}", flush=True)


def use_binary(binary: pathlib.Path, directory: pathlib.Path) -> None:
    """Makes the machines find this binary as `onemac`."""
    (directory / "onemac").symlink_to(binary.resolve(strict=True))
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"
    os.umask(0o022)


class Machine:
    """A set of network, mount, UTS and PID namespaces. Killing its init process removes everything in them."""

    command_timeout_s = TIMEOUT_S

    def __init__(self, name: str, directory: pathlib.Path) -> None:
        self.name = name
        self.directory = directory
        self.etc = directory / name
        self.etc.mkdir(exist_ok=True)
        self.services: dict[str, subprocess.Popen[bytes]] = {}
        # Init reads from a pipe, so the machine also disappears if this script is killed.
        self.holder = subprocess.Popen(
            self.init_command(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        if not self.holder.stdout or not self.holder.stdout.readline():
            raise SystemExit("cannot create namespaces: run this script as root")
        self.init = int(pathlib.Path(f"/proc/{self.holder.pid}/task/{self.holder.pid}/children").read_text())
        self.run(f"hostname {name} && ip link set lo up")

    def init_command(self) -> list[str]:
        """Returns a command that creates the namespaces, and prints a line when they can be entered."""
        return [*UNSHARE, "--mount-proc", "sh", "-c", "echo ready && exec cat"]

    def command(self, line: str) -> list[str]:
        """Returns the arguments that run a shell command here."""
        return ["nsenter", f"--target={self.init}", "--net", "--mount", "--uts", "--pid", "sh", "-c", line]

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command(line), capture_output=True, text=True, timeout=self.command_timeout_s, check=False)

    def run(self, line: str) -> str:
        result = self.attempt(line)
        if result.returncode != 0:
            raise SystemExit(f"{self.name}: `{line}` failed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def start(self, service: str) -> None:
        """Stands in for `systemctl start`."""
        line = {
            "nginx": "nginx -g 'daemon off;'",
            "onemac": "onemac run",
        }[service]
        self.spawn(service, line)
        ready = {"nginx": "curl --silent http://127.0.0.1/", "onemac": "onemac status"}[service]
        wait_for(f"{service} on {self.name}", lambda: self.attempt(ready).returncode == 0)

    def spawn(self, service: str, line: str) -> None:
        """Runs a command as a service, without waiting for it to be ready."""
        with (self.directory / f"{self.name}.log").open("ab") as log:
            command = self.command(f"echo $$ >/run/{service}.service && exec {line}")
            self.services[service] = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self, service: str) -> None:
        """Stands in for `systemctl stop`."""
        self.run(f"kill $(cat /run/{service}.service)")
        self.services.pop(service).wait(TIMEOUT_S)

    def power_off(self) -> None:
        if self.holder.poll() is None:
            os.kill(self.init, signal.SIGKILL)
        for process in [*self.services.values(), self.holder]:
            process.wait(TIMEOUT_S)


class Lab:
    def __init__(self, directory: pathlib.Path, cleanup: contextlib.ExitStack) -> None:
        self.directory = directory
        self.cleanup = cleanup
        self.machines: dict[str, Machine] = {}
        # The join token that `onemac init` printed.
        self.token = ""
        self.switch = self.create("switch")
        self.switch.run("ip link add br0 up type bridge")
        # Every address in the clients' network is local to the router, so that it can act as any client.
        self.boot("router").run(f"ip route add local {CLIENT_NETWORK} dev lo")

    @contextlib.contextmanager
    def logs_on_failure(self) -> Iterator[None]:
        try:
            yield
        except SystemExit:
            for log in sorted(self.directory.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n", flush=True)
            raise

    def create(self, name: str) -> Machine:
        machine = self.machines[name] = Machine(name, self.directory)
        self.cleanup.callback(machine.power_off)
        return machine

    def boot(self, name: str) -> Machine:
        machine = self.create(name)
        self.connect(machine)
        if name != "router":
            for path in ["/run", "/var/www/html", "/var/log/nginx", "/var/lib/nginx"]:
                machine.run(f"mount -t tmpfs -o mode=755 tmpfs {path}")
            # A private copy of /etc provides the mount point, so that nothing is created on the real machine.
            machine.run("cp -a /etc /run/etc && mkdir -p /run/etc/onemac && mount --bind /run/etc /etc")
            machine.run("rm -f /etc/resolv.conf && echo nameserver 127.0.0.1 >/etc/resolv.conf")
            machine.run(f"mount --bind {machine.etc} /etc/onemac")
        return machine

    def connect(self, machine: Machine) -> None:
        """Plugs a machine into the switch, and gives it its address."""
        name = machine.name
        port = f"port{machine.init}"
        number = list(ADDRESSES).index(name) + 1
        # This does not enter the switch's PID namespace, in which the machine's PID would be unknown.
        add = f"ip link add {port} up master br0 type veth peer name eth0 address 02:00:00:00:00:{number:02x} netns {machine.init}"
        subprocess.run(["nsenter", f"--target={self.switch.init}", "--net", *shlex.split(add)], check=True)
        machine.run(f"ip address add {ADDRESSES[name]}/24 dev eth0 && ip link set eth0 up")
        if name != "router":
            machine.run(f"ip route add default via {ADDRESSES['router']}")

    def set_link(self, name: str, state: str) -> None:
        self.switch.run(f"ip link set port{self.machines[name].init} {state}")

    def cut_power(self, name: str) -> None:
        # The link goes down first, so that the dying processes cannot notify anyone.
        self.set_link(name, "down")
        self.machines[name].power_off()

    def boot_web_server(self, name: str) -> Machine:
        """Boots a machine with an nginx that replies with the machine's name."""
        machine = self.boot(name)
        machine.run("hostname > /var/www/html/index.html")
        machine.start("nginx")
        return machine

    def wait_until_served_by(self, hosts: set[str]) -> None:
        """Waits until every client gets a reply, and the replies come from exactly these hosts."""
        fetch = f"curl --silent --max-time 2 --interface $client http://{VIP}/"
        loop = f"for client in {' '.join(CLIENTS)}; do {fetch} || {{ echo none; break; }}; done"
        wait_for(f"replies from {sorted(hosts)}", lambda: set(self.machines["router"].run(loop).split()) == hosts)
