"""Measures the runs per second of `palm check` on `examples/django_shop`: `python -m bench.check.django_speed`."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from time import perf_counter

PROJECT = Path(__file__).parents[2] / "examples/django_shop"
SEED = """
from shop.models import Order

def rows(sim):
    Order.objects.create(address="ann@example.com", item="rope")
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "seed.py").write_text(SEED)
        options = ["--settings", "shop.settings", "--setup", f"{folder}/seed.py:rows", "--budget", "20", "--json"]
        began_s = perf_counter()
        output = subprocess.check_output([sys.executable, "-m", "palm", "check", "shop.tasks", *options], cwd=PROJECT)
        elapsed_s = perf_counter() - began_s
    report = json.loads(output)
    rate = report["runs"] / elapsed_s
    print(f"{report['runs']} runs in {elapsed_s:.1f} s with start-up: {rate:.1f} a second; checked {report['checked']}")


if __name__ == "__main__":
    main()
