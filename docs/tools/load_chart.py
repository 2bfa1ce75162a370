#!/usr/bin/env python3
"""Draws the requests that are lost under uneven load, from the JSON output of a benchmark.

    test-env/bench/load --cases slow-of-four,slow-of-two,heavy-clients --json > load.json
    docs/tools/load_chart.py load.json > docs/reference/load.svg
"""

import argparse
from pathlib import Path

from chart import FONT, text
from comparison import TITLE, Rows, read

CASES = {
    "slow-of-four": "One slow host of four",
    "slow-of-two": "One slow host of two",
    "heavy-clients": "Eight heavy clients",
}
SETUPS = {
    "fixed": ("fixed shares", "#999999"),
    "balanced": ("balance: load", "#0072b2"),
    "dnsdist": ("dnsdist in front", "#e6a817"),
}
WIDTH, HEIGHT, TOP, ROW, LONGEST_BAR = 860, 290, 62, 20, 220


def row_top(case: str, setup: str) -> int:
    return TOP + list(CASES).index(case) * (ROW * len(SETUPS) + 16) + list(SETUPS).index(setup) * ROW


def labels() -> list[str]:
    svg = [text(12, 22, "Requests lost at 75 % of the total capacity, after one minute", TITLE)]
    for case, name in CASES.items():
        svg.append(text(12, row_top(case, "fixed") + 12, name, 'font-weight="bold"'))
        for setup, (label, _) in SETUPS.items():
            svg.append(text(282, row_top(case, setup) + 12, label, 'text-anchor="end"'))
    return svg


def bars(rows: Rows, server: str, title: str, left: int) -> list[str]:
    worst = max(1, *(row["lost_percent"] for row in rows))
    svg = [text(left, TOP - 12, title, 'font-weight="bold"')]
    for row in rows:
        if row["server"] != server:
            continue
        top = row_top(row["case"], row["setup"])
        length = max(1, LONGEST_BAR * row["lost_percent"] / worst)
        _, colour = SETUPS[row["setup"]]
        svg.append(f'<rect x="{left}" y="{top}" width="{length:.1f}" height="{ROW - 4}" fill="{colour}"/>')
        svg.append(text(left + length + 6, top + 12, f"{row['lost_percent']:.1f} %"))
    return svg


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, help="output of test-env/bench/load --json")
    results = read(parser.parse_args().results)
    rows = [row for row in results if row["phase"] == "settled" and not row.get("baseline")]
    if not rows:
        parser.error(f"the file has no result for any of these cases: {', '.join(CASES)}")

    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" {FONT}>')
    print(f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>')
    print("\n".join([*labels(), *bars(rows, "dns", "Knot", 290), *bars(rows, "web", "nginx", 575), "</svg>"]))


if __name__ == "__main__":
    main()
