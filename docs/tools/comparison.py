#!/usr/bin/env python3
"""Draws the measured failover time and the calculated capacity next to keepalived.

    test-env/bench/takeover --minutes 3 --json > takeover.json
    docs/reference/scale.py --json > gains.json
    docs/tools/comparison.py takeover.json gains.json > docs/reference/comparison.svg
"""

import argparse
import json
import statistics
from pathlib import Path
from typing import Any

from chart import text

COLOURS = {"onemac": "#0072b2", "keepalived": "#b36b00"}
WIDTH, HEIGHT, TOP, BOTTOM = 900, 310, 68, 272
# The benchmark's names for the setups that are compared, in the order of COLOURS.
TIMINGS = {
    "Default settings": ["onemac, default timing", "keepalived, adverts every 1000 ms"],
    "Tuned": ["onemac, 50 ms, lease 250 ms", "keepalived, adverts every 100 ms"],
    "Fastest settings (both fail over needlessly under load)": ["onemac, 10 ms, lease 50 ms", "keepalived, adverts every 10 ms"],
}
SERVERS = ["expensive server", "fast server, XDP", "fast server"]
MAX_HOSTS = 4
TITLE = 'font-size="15" font-weight="bold"'
Rows = list[dict[str, Any]]


def read(path: Path) -> Rows:
    return [json.loads(line) for line in path.read_text().splitlines() if line.startswith("{")]


def heading(x: int, title: str, subtitle: str) -> list[str]:
    return [text(x, 24, title, TITLE), text(x, 43, subtitle, 'fill="#555"')]


def failover(outages_s: dict[str, float]) -> list[str]:
    """Returns a pair of bars for each timing."""
    left, width = 96, 250
    longest = max(outages_s.values())

    svg = heading(12, "Outage after a power failure", "Measured. Shorter is better.")
    for group, (timing, setups) in enumerate(TIMINGS.items()):
        top = TOP + 78 * group
        svg.append(text(12, top + 10, timing))
        for row, ((program, colour), setup) in enumerate(zip(COLOURS.items(), setups, strict=True)):
            y = top + 19 + 22 * row
            length = width * outages_s[setup] / longest
            svg.append(text(left - 8, y + 13, program, f'text-anchor="end" fill="{colour}"'))
            svg.append(f'<rect x="{left}" y="{y}" width="{length:.1f}" height="18" fill="{colour}"/>')
            svg.append(text(left + length + 6, y + 13, f"{outages_s[setup]:.2f} s"))
    return svg


def capacity(gains: dict[str, list[float]]) -> list[str]:
    """Returns a line for each kind of server, with its label at its end."""
    left, width = 470, 190

    def x(hosts: int) -> float:
        return left + width * (hosts - 1) / (MAX_HOSTS - 1)

    def y(gain: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * gain / MAX_HOSTS

    svg = heading(left - 28, "Capacity, relative to one plain server", "Calculated from the costs per packet. Higher is better.")
    for gain in range(MAX_HOSTS + 1):
        svg.append(f'<path d="M{left} {y(gain):.0f}h{width}" stroke="#ddd"/>')
        svg.append(text(left - 8, y(gain) + 4, f"{gain}×", 'text-anchor="end"'))
    for hosts in range(1, MAX_HOSTS + 1):
        svg.append(text(x(hosts), BOTTOM + 20, "1 host" if hosts == 1 else f"{hosts} hosts", 'text-anchor="middle"'))

    lines = [("keepalived", "one host active", [1.0] * MAX_HOSTS)]
    lines += [("onemac", server, gains[server][:MAX_HOSTS]) for server in SERVERS]
    for program, label, values in lines:
        colour = COLOURS[program]
        points = " ".join(f"{x(hosts):.0f},{y(gain):.0f}" for hosts, gain in enumerate(values, 1))
        svg.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        svg.append(text(left + width + 8, y(values[-1]) + 4, f"{values[-1]:.1f}× {program}, {label}", f'fill="{colour}"'))
    return svg


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("takeover", type=Path, help="output of test-env/bench/takeover --json")
    parser.add_argument("gains", type=Path, help="output of docs/reference/scale.py --json")
    arguments = parser.parse_args()

    rows = read(arguments.takeover)
    outages_s = {row["setup"]: statistics.median(row["outages_ms"]) / 1000 for row in rows}
    missing = [setup for setups in TIMINGS.values() for setup in setups if setup not in outages_s]
    if missing:
        parser.error(f"{arguments.takeover} has no results for: {'; '.join(missing)}")
    gains = json.loads(arguments.gains.read_text())

    size = f'viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}"'
    print(f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">')
    print(f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>')
    print("\n".join([*failover(outages_s), *capacity(gains), "</svg>"]))


if __name__ == "__main__":
    main()
