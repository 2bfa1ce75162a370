"""Draws the result of every client request during a failover as an SVG timeline.

`test-env/guides/quickstart.py --write` runs this, with the arguments of `draw` as a JSON object on standard input.
"""

import itertools
import json
import sys

# A client's address, the start of its request, and the host that replied.
Sample = tuple[str, float, str | None]

COLOURS = {"web1": "#0072b2", "web2": "#e6a817", None: "#d7191c"}
FONT = 'font-family="sans-serif" font-size="12"'
WIDTH, LEFT, RIGHT, TOP, ROW = 760, 112, 16, 62, 17


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{words}</text>'


def draw(samples: list[Sample], events: list[tuple[float, str]], interval_s: float) -> str:
    start = min(at for _, at, _ in samples)
    duration = max(at for _, at, _ in samples) + interval_s - start

    def x(at: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * (at - start) / duration

    rows: dict[str, list[Sample]] = {}
    for sample in samples:
        rows.setdefault(sample[0], []).append(sample)
    bottom = TOP + ROW * len(rows)
    height = bottom + 58
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" {FONT}>',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        text(12, 22, "Which host answers each client of the VIP", 'font-size="15" font-weight="bold"'),
    ]
    longest_outage = 0.0
    # Clients that start on the same host are drawn next to each other.
    for index, row in enumerate(sorted(rows.values(), key=lambda row: row[0][2] or "")):
        y = TOP + ROW * index
        svg.append(text(LEFT - 8, y + 11, row[0][0], 'text-anchor="end"'))
        runs = [next(run) for _, run in itertools.groupby(row, key=lambda sample: sample[2])]
        ends = [at for _, at, _ in runs[1:]] + [start + duration]
        for (_, begin, host), end in zip(runs, ends, strict=True):
            if host is None:
                longest_outage = max(longest_outage, end - begin)
            size = f'width="{x(end) - x(begin):.1f}" height="{ROW - 3}"'
            svg.append(f'<rect x="{x(begin):.1f}" y="{y}" {size} fill="{COLOURS[host]}"/>')
    for at, label in events:
        svg.append(f'<path d="M{x(at):.1f} {TOP - 12}V{bottom}" stroke="black" stroke-dasharray="3 2"/>')
        svg.append(text(x(at), TOP - 17, label, 'text-anchor="middle"'))
    for second in range(int(duration) + 1):
        svg.append(text(x(start + second), bottom + 14, f"{second} s", 'text-anchor="middle" fill="#555"'))
    for index, (host, colour) in enumerate(COLOURS.items()):
        left = LEFT + 160 * index
        label = f"answered by {host}" if host else f"no reply (at most {longest_outage:.1f} s)"
        svg.append(f'<rect x="{left}" y="{bottom + 31}" width="14" height="14" fill="{colour}"/>')
        svg.append(text(left + 20, bottom + 42, label))
    return "\n".join([*svg, "</svg>", ""])


if __name__ == "__main__":
    sys.stdout.write(draw(**json.load(sys.stdin)))
