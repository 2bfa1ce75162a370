"""Tests the recipes of every-host-serves.md, and certbot from web.md. Each test also shows the problem that its recipe solves."""

import json
import random

import booted
from booted import BootedMachine
from guides import REAL_SERVERS, fenced, named_file, sections
from lab import ADDRESSES, CLIENTS, VIP, Lab, expect, pasting, token_in, wait_for

CONFIG = "/etc/onemac/cluster.yaml"
SITE = "www.example.org"
BOTH = {"web1", "web2"}


def start_pair(lab: Lab) -> list[BootedMachine]:
    """Sets up the quick start's cluster, with a lease that a busy machine can keep."""
    hosts = web1, web2 = [booted.boot_web_server(lab, name) for name in sorted(BOTH)]
    for host in hosts:
        host.write("onemac.deb", booted.package(lab))
        host.run("dpkg --install onemac.deb")
    output = web1.run(f"onemac init --cluster web --vip {VIP} --peer web2={ADDRESSES['web2']} --service web")
    web2.run(pasting(token_in(output)))
    for host in hosts:
        host.run(f"sed -i '1i timing: {{ lease: 3s }}' {CONFIG}; systemctl enable --now onemac")
    lab.wait_until_served_by(BOTH)
    return hosts


def write_services(host: BootedMachine, section: str) -> None:
    (services,) = fenced(section, "yaml")
    host.write(CONFIG, host.run(f"sed '/^services:/,$d' {CONFIG}") + services)


def start_pebble(lab: Lab, hosts: list[BootedMachine]) -> BootedMachine:
    """Starts a certificate authority that validates every order anew, and makes the hosts' certbot use it."""
    authority, address = booted.boot(lab, "workstation"), ADDRESSES["workstation"]
    url = f"https://{address}:14000/dir"
    certificate = authority.run(
        f"echo {VIP} {SITE} >>/etc/hosts; openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem"
        f" -subj /CN=pebble -addext subjectAltName=IP:{address} | tee cert.pem"
    )
    settings = {"listenAddress": f"{address}:14000", "certificate": "cert.pem", "privateKey": "key.pem", "httpPort": 80}
    settings["managementListenAddress"] = f"{address}:15000"
    authority.write("pebble.json", json.dumps({"pebble": settings}))
    authority.spawn("pebble", "env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json")
    flags = ["non-interactive", "agree-tos", "register-unsafely-without-email", "no-random-sleep-on-renew"]
    for host in hosts:
        host.write("/etc/ssl/certs/ca-certificates.crt", certificate)
        host.write("/etc/letsencrypt/cli.ini", f"server = {url}\n" + "".join(f"{flag} = true\n" for flag in flags))
    wait_for("Pebble", lambda: hosts[0].attempt(f"curl --fail {url}").returncode == 0)

    # The health check must trust the certificates that Pebble issues.
    for host in hosts:
        host.run(f"curl --fail https://{address}:15000/roots/0 | tee -a /etc/ssl/certs/ca-certificates.crt")
    return authority


def renew(host: BootedMachine, what: str) -> None:
    """Makes the certificate due, runs the unit of certbot's timer, and waits for nginx to present a new certificate."""
    serial = f"openssl s_client -connect 127.0.0.1:443 -servername {SITE} | openssl x509 -noout -serial"
    before = host.run(serial)
    host.run(f"sed -i 's/.*renew_before_expiry.*/renew_before_expiry = 10 years/' /etc/letsencrypt/renewal/{SITE}.conf")
    host.run("systemctl start certbot")
    wait_for(what, lambda: host.run(serial) != before)
    print(f"ok      {what}", flush=True)


def certificates(lab: Lab) -> None:
    guide = sections("web.md")
    section = guide["Get and renew certificates"]

    # The check fails on both hosts until they have their first certificates.
    hosts = start_pair(lab)
    authority = start_pebble(lab, hosts)
    write_services(hosts[0], guide["Check the real site"])
    hosts[0].run("onemac apply")
    wait_for("the check to fail", lambda: hosts[0].run("onemac status").startswith("CRITICAL"))
    lab.wait_until_served_by(BOTH)

    fetch = f"curl --silent --max-time 5 --insecure --location http://{SITE}/"
    reached, other = hosts if authority.run(fetch).strip() == "web1" else hosts[::-1]
    plain = other.attempt(f"certbot certonly --nginx -d {SITE}")
    expect("without the recipe, the challenge reaches the wrong host", "404" in plain.stdout and plain.returncode != 0, plain)

    for host in hosts:
        host.write(*named_file(section))
    for line in fenced(section, "sh")[0].splitlines():
        for host in other, reached:
            host.run(line)
    for host in hosts:
        renew(host, f"{host.name} renews its certificate")
    wait_for("a healthy cluster", lambda: other.run("onemac status").startswith("OK"))
    lab.cut_power(reached.name)
    wait_for("HTTPS to fail over", lambda: authority.attempt(fetch).stdout.strip() == other.name)
    renew(other, "a host renews while its peer is down")


def runs_job(host: BootedMachine) -> bool:
    """Has cron start its @reboot jobs, and returns whether the report ran."""
    finished = "journalctl --identifier CRON | grep -c 'session closed' || true"
    before = host.run(finished)
    host.run("rm -f /run/crond.reboot /tmp/ran; systemctl restart cron")
    wait_for(f"cron on {host.name}", lambda: host.run(finished) != before)
    return host.attempt("test -e /tmp/ran").returncode == 0


def cron(lab: Lab, section: str) -> None:
    hosts = web1, web2 = start_pair(lab)
    expect("both hosts have the VIP", all(VIP in host.run("ip address") for host in hosts))
    (entry,) = fenced(section, "yaml")
    web1.write(CONFIG, web1.run(f"cat {CONFIG}") + f"  {entry}")
    web1.run("onemac apply")
    path, entry = named_file(section)
    for host in hosts:
        host.write(path, f"@reboot {entry.split(maxsplit=5)[5]}")
        host.write("/usr/local/bin/report", "#!/bin/sh\ntouch /tmp/ran\n")
        host.run("chmod +x /usr/local/bin/report")
    for active in web2, web1:
        active.run(f"onemac switchover {active.name} --service jobs")
        ran = [host.name for host in hosts if runs_job(host)]
        expect(f"the job runs only on the active host, {active.name}", ran == [active.name], ran)
    lab.cut_power("web1")
    lab.wait_until_served_by({"web2"})
    expect("after a power cut, it runs on the other host", runs_job(web2))


def servers_by_client(lab: Lab) -> dict[str, str]:
    """Each client keeps its cookies. The order is random, so that round robin does not repeat its choices."""
    clients = random.sample(CLIENTS, len(CLIENTS))
    jar = f"{lab.directory}/$client.cookies"
    fetch = f"curl --fail --silent --max-time 30 --interface $client -b {jar} -c {jar} http://{VIP}/"
    replies = lab.machines["router"].run(f"for client in {' '.join(clients)}; do {fetch} || exit; done")
    return dict(zip(clients, replies.split(), strict=True))


def is_replicated(hosts: list[BootedMachine]) -> bool:
    show = "echo show table | curl --silent telnet://127.0.0.1:9999"
    return all(f"used:{len(CLIENTS)}" in host.run(show) for host in hosts)


def sessions(lab: Lab, section: str) -> None:
    hosts = web1, web2 = start_pair(lab)
    # Without a check, replacing the server moves no client, and the stick table has only clients in it.
    web1.run(f"sed -i '/^services:/,$c services: [{{ name: web, ports: [80] }}]' {CONFIG}; onemac apply")
    for name in REAL_SERVERS:
        lab.boot_web_server(name)
    path, with_peers = named_file(section)
    without_peers = with_peers.replace(" peers cluster", "")
    with_cookies = with_peers.split("\nbackend ")[0] + "\n" + fenced(section, "text")[0]
    for what, config in ("local tables", without_peers), ("peers", with_peers), ("cookies", with_cookies):
        for host in hosts:
            host.write(path, f"global\n    stats socket 127.0.0.1:9999\n{config}")
            host.run("systemctl stop nginx; systemctl restart haproxy")
        wait_for("web2 to serve", lambda: web2.attempt("onemac status --check --service web").returncode == 0)
        before = servers_by_client(lab)
        if config == with_peers:
            wait_for("the table to be replicated", lambda: is_replicated(hosts))
        web2.run("onemac drain --wait")
        moved = len(before.items() - servers_by_client(lab).items())
        holds = set(before.values()) == REAL_SERVERS and (moved > 0) == (config == without_peers)
        expect(f"with {what}, a drain sends {moved} of {len(CLIENTS)} clients to another server", holds, before)
        web2.run("onemac resume")


def nat(lab: Lab, section: str) -> None:
    hosts = start_pair(lab)
    lab.machines["router"].run(
        "nft 'add table nat; add chain nat out { type nat hook postrouting priority 100; }; add rule nat out masquerade'"
    )
    expect("behind NAT, one host has all clients", len(set(servers_by_client(lab).values())) == 1)
    (key,) = fenced(section, "yaml")
    for host in hosts:
        host.write(CONFIG, host.run(f"sed '/follows: web/d' {CONFIG}") + f"    {key}")
    for host in hosts:
        host.run(*fenced(section, "sh"))
    lab.wait_until_served_by(BOTH)
    lab.cut_power("web2")
    lab.wait_until_served_by({"web1"})
    print("ok      with client-port, both hosts serve them, and they fail over", flush=True)


def ssh(lab: Lab, section: str) -> None:
    hosts = web1, web2 = start_pair(lab)
    workstation = booted.boot_workstation(lab, hosts)
    login = f"ssh {VIP} hostname"
    web2.run("onemac drain --wait")
    expect("ssh to the VIP reaches web1", workstation.run(login) == "web1\n")
    web2.run("onemac resume")
    lab.wait_until_served_by(BOTH)
    web1.run("onemac drain --wait")
    refused = workstation.attempt(login)
    expect("it refuses web2's own key", "REMOTE HOST IDENTIFICATION HAS CHANGED" in refused.stderr, refused)
    workstation.run(*fenced(section, "sh"))
    wait_for("ssh to accept web2", lambda: workstation.attempt(login).stdout == "web2\n")
    expect("with one key, it reaches web2 at both addresses", workstation.run(f"ssh {ADDRESSES['web2']} hostname") == "web2\n")


RECIPES = {
    "Run a cron job on one host": cron,
    "Keep sessions": sessions,
    "Spread the clients of a proxy or NAT": nat,
    "Connect to the VIP with SSH": ssh,
}
