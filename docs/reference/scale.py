#!/usr/bin/env python3
"""How many packets a cluster can take, from what one packet costs. Draws docs/reference/scale.svg and prints the table of docs/reference/scale.md.

The costs are those that the benches measured (docs/reference/figures.md); put in your own to see your own curve.
"""

import argparse
import math
import pathlib

HOSTS = [1, 2, 4, 8, 16, 32, 64]
# An Ethernet frame has 38 bytes beside its packet: preamble, header, checksum, gap.
FRAME = 38


def most(hosts, serve, reject):
    """Packets a second of all clients together: each host serves its share and rejects the rest, on one processor."""
    return 1e9 / (serve / hosts + reject * (hosts - 1) / hosts)


def port(bits, size):
    """Packets a second that a port of this speed lets in."""
    return bits / (8 * (size + FRAME))


def chart(lines, limits):
    """The chart as SVG: hosts to the right, packets a second up, both by factors."""
    width, height, left, bottom = 640, 380, 70, 330
    low, high = 5e4, 2e7

    def x(hosts):
        return left + (width - left - 150) * math.log2(hosts) / math.log2(HOSTS[-1])

    def y(rate):
        return bottom - (bottom - 20) * math.log(rate / low) / math.log(high / low)

    out = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
    ]
    for rate, text in [(1e5, "100,000"), (1e6, "1 million"), (1e7, "10 million")]:
        out.append(f'<path d="M{left} {y(rate):.0f}H{width - 150}" stroke="#ddd"/>')
        out.append(f'<text x="{left - 6}" y="{y(rate) + 4:.0f}" text-anchor="end">{text}</text>')
    for hosts in HOSTS:
        out.append(f'<text x="{x(hosts):.0f}" y="{bottom + 18}" text-anchor="middle">{hosts}</text>')
    out.append(f'<text x="{(left + width - 150) / 2}" y="{bottom + 38}" text-anchor="middle">hosts</text>')
    out.append(f'<text x="{left}" y="14">packets a second of all clients</text>')
    for name, rate in limits:
        out.append(f'<path d="M{left} {y(rate):.0f}H{width - 150}" stroke="#999" stroke-dasharray="4 4"/>')
        out.append(f'<text x="{width - 144}" y="{y(rate) + 4:.0f}" fill="#666">{name}</text>')
    for name, colour, rates in lines:
        points = " ".join(f"{x(hosts):.0f},{y(rate):.0f}" for hosts, rate in zip(HOSTS, rates))
        out.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        out.append(f'<text x="{width - 144}" y="{y(rates[-1]) + 4:.0f}" fill="{colour}">{name}</text>')
    return "\n".join(out + ["</svg>", ""])


def main():
    options = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    options.add_argument("--serve", type=float, default=9800, help="ns to answer a packet (a nameserver: 102,000 queries a second)")
    options.add_argument("--reject", type=float, default=1200, help="ns to reject a packet")
    options.add_argument("--size", type=int, default=80, help="bytes of a packet")
    options.add_argument("--out", default=pathlib.Path(__file__).with_suffix(".svg"), help="where the chart goes")
    told = options.parse_args()
    nft = [most(hosts, told.serve, told.reject) for hosts in HOSTS]
    limits = [("1 Gbit/s port", port(1e9, told.size)), ("10 Gbit/s port", port(1e10, told.size))]
    pathlib.Path(told.out).write_text(chart([("one CPU per host", "#c33", nft)], limits))
    print("| hosts | packets a second |\n|---|---|")
    for hosts, rate in zip(HOSTS, nft):
        print(f"| {hosts} | {round(rate, -4):,.0f} |")
    for name, rate in limits:
        print(f"{name}: {round(rate, -4):,.0f} packets a second")


if __name__ == "__main__":
    main()
