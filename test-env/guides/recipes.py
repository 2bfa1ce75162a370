#!/usr/bin/env python3
"""Runs the recipes of web.md, nameservers.md, every-host-serves.md and ansible.md on hosts in network namespaces."""

import argparse
import contextlib
import functools
import json
import pathlib
import tempfile
from collections.abc import Callable

import every_host
import playbook
from guides import REAL_SERVERS, fenced, named_file, sections
from lab import ADDRESSES, CLIENTS, VIP, Lab, pasting, token_in, use_binary, wait_for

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
    "dnsdist": ("dnsdist --supervised", QUERY),
}


def run_recipe(lab: Lab, name: str, section: str) -> None:
    server, request = RECIPES[name]
    path, config = named_file(section)
    (services,) = fenced(section, "yaml")
    for upstream in REAL_SERVERS:
        lab.boot_web_server(upstream).run(UPSTREAM)
    web1, web2 = lab.boot("web1"), lab.boot("web2")
    token = token_in(web1.run(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']}"))
    web2.run(pasting(token))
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


def all_recipes() -> dict[str, Callable[[Lab], None]]:
    """Returns the tests by name. A section of every-host-serves.md that has no test is an error."""
    recipes: dict[str, Callable[[Lab], None]] = {}
    servers = sections("web.md") | sections("nameservers.md")
    for heading in RECIPES:
        recipes[heading.lower()] = functools.partial(run_recipe, name=heading, section=servers[heading])
    for heading, section in sections("every-host-serves.md").items():
        test = every_host.RECIPES[heading]
        recipes[test.__name__] = functools.partial(test, section=section)
    return {**recipes, "certificates": every_host.certificates, "ansible": playbook.run_guide}


def main() -> None:
    recipes = all_recipes()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("names", nargs="*", help=f"the default is all of them: {', '.join(recipes)}")
    arguments = parser.parse_args()
    for name in arguments.names:
        if name not in recipes:
            parser.error(f"unknown recipe {name}; choose from {', '.join(recipes)}")
    for name in arguments.names or recipes:
        with contextlib.ExitStack() as cleanup:
            directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            use_binary(arguments.binary, directory)
            lab = Lab(directory, cleanup)
            with lab.logs_on_failure():
                recipes[name](lab)


if __name__ == "__main__":
    main()
