#!/usr/bin/env python3
"""Draws failover time and scaling next to keepalived, from the JSON output of two benchmarks.

    test-env/bench/takeover --json > takeover.json
    test-env/bench/scale --json > scale.json
    docs/tools/comparison.py takeover.json scale.json > docs/reference/comparison.svg
"""

import argparse
import json
import math
import statistics
from pathlib import Path
from typing import Any

from chart import FONT, text

ONEMAC, RELAY, KEEPALIVED = "#0072b2", "#56b4e9", "#e6a817"
WIDTH, TOP, ROW = 900, 44, 24
TITLE = 'font-size="15" font-weight="bold"'
Rows = list[dict[str, Any]]


def read(path: Path) -> Rows:
    return [json.loads(line) for line in path.read_text().splitlines() if line.startswith("{")]


def failover(rows: Rows) -> list[str]:
    """Returns a bar for each setup's median outage, longest first."""
    left, width = 234, 196
    medians = sorted(((statistics.median(row["outages_ms"]), row["setup"]) for row in rows), reverse=True)
    svg = [text(12, 22, "Outage after a power failure", TITLE)]
    for index, (ms, name) in enumerate(medians):
        y, length = TOP + ROW * index, width * ms / medians[0][0]
        colour = ONEMAC if name.startswith("onemac") else KEEPALIVED
        svg.append(text(left - 8, y + 13, name, 'text-anchor="end"'))
        svg.append(f'<rect x="{left}" y="{y}" width="{length:.1f}" height="{ROW - 6}" fill="{colour}"/>')
        svg.append(text(left + length + 6, y + 13, f"{ms / 1000:.2f} s"))
    return svg


def scaling(rows: Rows, bottom: int) -> list[str]:
    """Returns a line for each setup's throughput, relative to one host."""
    left, width = 540, 230
    most = max(row["hosts"] for row in rows)
    highest = math.ceil(max(most, *(row["speedup"] for row in rows)))

    def x(hosts: float) -> float:
        return float(left + width * (hosts - 1) / (most - 1))

    def y(speedup: float) -> float:
        return float(bottom - (bottom - TOP) * speedup / highest)

    svg = [text(left - 24, 22, "Queries per second, relative to one host", TITLE)]
    for speedup in range(0, highest + 1, 2):
        svg.append(f'<path d="M{left} {y(speedup):.0f}h{width}" stroke="#ddd"/>')
        svg.append(text(left - 8, y(speedup) + 4, str(speedup), 'text-anchor="end"'))
    for hosts in sorted({row["hosts"] for row in rows}):
        svg.append(text(x(hosts), bottom + 16, str(hosts), 'text-anchor="middle"'))
    svg.append(text(left + width / 2, bottom + 32, "hosts", 'text-anchor="middle"'))
    lines = [
        ("flooding", "onemac, flooding", ONEMAC),
        ("relay", "onemac, relay", RELAY),
        ("keepalived", "keepalived", KEEPALIVED),
    ]
    for index, (setup, name, colour) in enumerate(lines):
        points = " ".join(f"{x(row['hosts']):.0f},{y(row['speedup']):.0f}" for row in rows if row["setup"] == setup)
        svg.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        svg.append(text(left + width + 12, TOP + 12 + 18 * index, name, f'fill="{colour}" font-weight="bold"'))
    return svg


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("takeover", type=Path, help="output of test-env/bench/takeover --json")
    parser.add_argument("scale", type=Path, help="output of test-env/bench/scale --json")
    arguments = parser.parse_args()
    outages, rates = read(arguments.takeover), read(arguments.scale)
    if not outages or not rates:
        parser.error("a file contains no results; run both benchmarks with --json")
    height = TOP + ROW * max(len(outages), 8) + 12
    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" {FONT}>')
    print(f'<rect width="{WIDTH}" height="{height}" fill="white"/>')
    print("\n".join([*failover(outages), *scaling(rates, height - 44), "</svg>"]))


if __name__ == "__main__":
    main()
