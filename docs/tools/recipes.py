#!/usr/bin/env python3
"""Runs the recipes of docs/how-to/recipes.md on two hosts in network namespaces. test-env/recipes calls this."""

import argparse
import contextlib
import json
import pathlib
import re
import tempfile

from guides import REAL_SERVERS, ROOT
from lab import ADDRESSES, CLIENTS, VIP, Lab, use_binary, wait_for

ANSWER = "203.0.113.7"
UPSTREAM = f"dnsmasq --conf-file=/dev/null --no-resolv --host-record=example.org,{ANSWER}"
FETCH = f"curl --silent --max-time 2 --interface $client http://{VIP}/ | grep -q real"
QUERY = " && ".join(
    f"kdig +short +timeout=2 +retry=0 {protocol} -b $client @{VIP} example.org | grep -q {ANSWER}"
    for protocol in ("+notcp", "+tcp")
)
# How to run each server in the foreground, and what a client does.
RECIPES = {
    "HAProxy": ("haproxy -db -f /etc/haproxy/haproxy.cfg", FETCH),
    "dnsmasq": ("dnsmasq --keep-in-foreground", QUERY),
    "Unbound": ("unbound -d", QUERY),
    "dnsdist": ("dnsdist --supervised", QUERY),
}


def run_recipe(lab: Lab, name: str, section: str) -> None:
    server, request = RECIPES[name]
    ((path, config),) = re.findall(r"```text (\S+)\n(.*?)```", section, re.DOTALL)
    (services,) = re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)
    web1, web2 = lab.boot("web1"), lab.boot("web2")
    (token,) = re.findall(r"onemac join (\S+)", web1.run(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']}"))
    web2.run(f"onemac join {token}")
    for host in web1, web2:
        (host.etc / "server").write_text(config)
        host.run(f"cp /etc/onemac/server {path}")
        host.spawn(name, server)
        host.start("onemac")
    with (web1.etc / "cluster.yaml").open("a") as file:
        file.write(services)
    wait_for("the recipe to be applied", lambda: web1.attempt("onemac apply").returncode == 0)

    def is_served_by(hosts: set[str]) -> bool:
        status = json.loads(web1.run("onemac status --json"))
        (service,) = (service["name"] for service in status["services"] if service["name"] != "default")
        owners = {host["name"] for host in status["hosts"] if host["slices"].get(service)}
        loop = f"for client in {' '.join(CLIENTS)}; do {request} || exit; done"
        return owners == hosts and lab.machines["router"].attempt(loop).returncode == 0

    wait_for(f"{name} on both hosts", lambda: is_served_by({"web1", "web2"}))
    web2.stop(name)
    wait_for(f"{name} on web1 alone", lambda: is_served_by({"web1"}))
    web2.spawn(name, server)
    wait_for(f"{name} on both hosts again", lambda: is_served_by({"web1", "web2"}))
    wait_for("the doctor to find no problem", lambda: web2.attempt("onemac doctor").returncode == 0)
    print(f"ok      {name}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    binary = parser.parse_args().binary
    sections = (ROOT / "docs/how-to/recipes.md").read_text().split("\n## ")[1:-1]
    for name, _, section in (section.partition("\n") for section in sections):
        with contextlib.ExitStack() as cleanup:
            directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            use_binary(binary, directory)
            lab = Lab(directory, cleanup)
            with lab.logs_on_failure():
                for upstream in REAL_SERVERS:
                    lab.boot_web_server(upstream).run(UPSTREAM)
                run_recipe(lab, name, section)


if __name__ == "__main__":
    main()
