#!/usr/bin/env python3
"""Calculates the capacity of a cluster that floods, relative to one server without onemac. Prints the table of figures.md.

All costs are nanoseconds of CPU time. The defaults are those of figures.md; pass your own to see your own gain.
"""

import argparse
import json

HOSTS = [1, 2, 3, 4, 8, 16]
SERVERS_NS = {"fast server": 10_000, "expensive server": 100_000}
ACCEPT_NS = 2500
REJECT_NS = 800
XDP_NS = 40


def gain(hosts: int, serve: float, accept: float, reject: float) -> float:
    """For each request that a host serves, it drops one for each other host."""
    return hosts * serve / (serve + accept + (hosts - 1) * reject)


def nanoseconds(text: str) -> float:
    if not 0 < float(text) < 1e12:
        raise argparse.ArgumentTypeError("must be a positive number of nanoseconds")
    return float(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--serve", type=nanoseconds, help="what a request costs your server without onemac")
    parser.add_argument("--accept", type=nanoseconds, default=ACCEPT_NS, help="what onemac adds to a request")
    parser.add_argument("--reject", type=nanoseconds, default=REJECT_NS, help="dropping a packet with nftables")
    parser.add_argument("--xdp", type=nanoseconds, default=XDP_NS, help="running the XDP program on a packet")
    parser.add_argument("--driver", type=nanoseconds, default=0, help="receiving a packet in the NIC driver")
    parser.add_argument("--json", action="store_true", help="print the gains for docs/tools/comparison.py")
    costs = parser.parse_args()

    servers = {"your server": costs.serve} if costs.serve else SERVERS_NS
    gains = {}
    for name, serve in servers.items():
        gains[name] = [gain(hosts, serve, costs.accept, costs.driver + costs.reject) for hosts in HOSTS]
        gains[f"{name}, XDP"] = [gain(hosts, serve, costs.accept + costs.xdp, costs.driver + costs.xdp) for hosts in HOSTS]

    if costs.json:
        print(json.dumps(gains))
        return

    print("| Hosts |", " | ".join(map(str, HOSTS)), "|")
    print("|---" * (len(HOSTS) + 1) + "|")
    for name, values in gains.items():
        print(f"| {name[0].upper()}{name[1:]} |", " | ".join(f"{value:.1f}" for value in values), "|")


if __name__ == "__main__":
    main()
