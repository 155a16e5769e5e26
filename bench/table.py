"""`python -m bench.table [RESULTS.json]`: render the figures of a run into the table of docs/performance.md."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
PAGE = HERE.parent / "docs/performance.md"
BEGIN = "<!-- figures: made by `python -m bench.table`, not by hand -->"
END = "<!-- end of figures -->"


def main() -> None:
    results = Path(sys.argv[1]) if len(sys.argv) > 1 else HERE / "results.json"
    before, _, rest = PAGE.read_text().partition(BEGIN)
    after = rest.partition(END)[2]
    table = rendered(json.loads(results.read_text()))
    PAGE.write_text(f"{before}{BEGIN}\n{table}\n{END}{after}")


def rendered(figures: list[dict[str, Any]]) -> str:
    compared = [figure for figure in figures if "systems" in figure]
    lines = [*_by_system(compared), ""] if compared else []
    lines += ["| Benchmark | PALM | Baseline | Ratio (range) | Target | Result |", "|---|---|---|---|---|---|"]
    for figure in (figure for figure in figures if "systems" not in figure):
        baseline = "-" if figure["raw"] is None else f"{figure['raw']:,g}"
        palm = ", ".join(f"{value:,g}" for value in figure.get("series") or [figure["palm"]])
        name = figure["bench"] + (f" ({figure['release']})" if "release" in figure else "")
        lines.append(
            f"| {name} | {palm} {figure['unit']} | {baseline} | {_ratio(figure)} "
            f"| {figure['target']} | {'met' if figure['met'] else 'missed'} |"
        )
    return "\n".join(lines)


def _by_system(figures: list[dict[str, Any]]) -> list[str]:
    systems = list(dict.fromkeys(system for figure in figures for system in figure["systems"]))
    rows = [["Benchmark", "Unit", *systems, "Target", "Result"], ["---"] * (len(systems) + 4)]
    for figure in figures:
        values = [f"{figure['systems'][system]:.3g}" if system in figure["systems"] else "-" for system in systems]
        rows.append([figure["bench"], figure["unit"], *values, figure["target"], "met" if figure["met"] else "missed"])
    return [f"| {' | '.join(row)} |" for row in rows]


def _ratio(figure: dict[str, Any]) -> str:
    if figure["ratio"] is None:
        return "-"
    spread = figure["ratio_spread"]
    return f"{figure['ratio']:.2f}" + (f" ({spread[0]:.2f} to {spread[1]:.2f})" if spread else "")


if __name__ == "__main__":
    main()
