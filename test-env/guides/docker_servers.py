"""Tests "Servers in containers" of docs/how-to/containers.md, and the agent's advice, beside real Docker."""

import re

from booted_pair import CONFIG, ROUTER6, Pair
from containers import BOTH, GUIDE
from guides import fenced, named_file
from lab import ADDRESSES, CLIENTS, VIP, expect, wait_for

SECTION = GUIDE["Servers in containers"]
VIP6 = "2001:db8::80"
BUILD_IMAGE = r"""
programs='/usr/bin/busybox /usr/sbin/dnsmasq'
mkdir -p app/var/run
cp -L --parents -t app $programs /srv/index.html /etc/passwd /etc/group $(ldd $programs | grep -o '/\S*\.so\S*' | sort -u)
tar -C app -c . | docker import - app
"""
RUN = "docker run --detach --init --restart unless-stopped"
PUBLISHED = "-p 53:53/udp -p 53:53"


def start_dns(pair: Pair, options: str) -> None:
    server = "dnsmasq --keep-in-foreground --no-resolv --user=root --txt-record=who.test,$(hostname)"
    pair.run(f"docker rm --force dns; {RUN} --name dns {options} app {server}")


def answering_hosts(pair: Pair, vip: str) -> set[str]:
    """Returns the hosts that answer over UDP, or none if a client gets no answer."""
    clients = [ROUTER6] if vip == VIP6 else CLIENTS
    queries = " ".join(f"who.test TXT -b {client}" for client in clients)
    answers = re.findall(r'"(\w+)"', pair.router.attempt(f"timeout 5 kdig @{vip} +short +retry=0 {queries}").stdout)
    return set(answers) if len(answers) == len(clients) else set()


def wait_for_dns(pair: Pair) -> None:
    wait_for("answers from both hosts", lambda: answering_hosts(pair, VIP) == BOTH)


def advice(pair: Pair) -> str:
    return " ".join(pair.hosts["web1"].attempt("onemac status; onemac doctor").stdout.split())


def published_ports(pair: Pair) -> None:
    pair.create_cluster(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']} --service web --service dns")

    pair.run(f"{RUN} -p 80:80 app busybox httpd -f -h /srv")
    start_dns(pair, PUBLISHED)
    pair.run("systemctl enable --now onemac")
    wait_for_dns(pair)
    pair.expect_served("published TCP and UDP ports are served")

    report = advice(pair)
    expect("there is no note about the replies", "clients are served" in report and "discard" not in report, report)

    web1 = pair.hosts["web1"]
    with pair.surviving_connection(web1, "a drain"):
        web1.run("onemac drain")
        pair.lab.wait_until_served_by({"web2"})
    web1.run("onemac resume")


def ipv6(pair: Pair) -> None:
    pair.run(f"systemctl stop onemac; sed -i 's/^vips:.*/vips: [{VIP}, \"{VIP6}\"]/' {CONFIG}")
    pair.run("systemctl start onemac")
    wait_for_dns(pair)
    expect("control: the default network does not serve IPv6", not answering_hosts(pair, VIP6))
    expect("the status says why", "Docker network with IPv6" in advice(pair), advice(pair))

    pair.write(*named_file(SECTION))
    pair.run(fenced(SECTION, "sh")[0])
    start_dns(pair, f"--network dual-stack {PUBLISHED}")

    pair.reboot()
    wait_for_dns(pair)
    wait_for("an answer at the IPv6 VIP", lambda: bool(answering_hosts(pair, VIP6)))
    pair.expect_served("the containers serve both IP versions after a reboot")
    expect("the note is gone", "discard" not in advice(pair), advice(pair))


def published_on_the_vip(pair: Pair) -> None:
    start_dns(pair, f"-p {VIP}:53:53/udp -p {VIP}:53:53")
    pair.run(f"sed -i 's/^vips:.*/vips: [{VIP}]/' {CONFIG}")
    # web2 is the control.
    pair.hosts["web2"].run("rm /etc/sysctl.d/60-onemac-nonlocal-bind.conf")

    pair.reboot()
    wait_for("answers from web1, where init has set ip_nonlocal_bind", lambda: answering_hosts(pair, VIP) == {"web1"})
    error = pair.hosts["web2"].run("docker inspect --format '{{.State.Error}}' dns")
    expect("a port on the VIP survives a reboot only with ip_nonlocal_bind", "cannot assign" in error, error)


def docker(pair: Pair) -> None:
    pair.run("systemctl enable --now docker; dpkg --install onemac_*.deb")
    pair.run(BUILD_IMAGE)

    published_ports(pair)
    ipv6(pair)
    published_on_the_vip(pair)
