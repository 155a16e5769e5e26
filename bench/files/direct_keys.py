"""The direct totals of `file_jobs` for a million keys. The client must stay nearly idle, so it cannot merge them."""

from __future__ import annotations

from dataclasses import replace

from bench.files.file_data import Orders
from bench.files.file_jobs import MIN_CEILING, SMOKE_ROWS, bounded, set_up
from bench.harness.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    with set_up("totals", Orders(SMOKE_ROWS if smoke else Orders().rows, customers=1_000_000)) as setup:
        run = setup.start_palm(is_direct=True)
        runs = [run() for _ in range(rounds)]
    figure = bounded("direct_keys", "workers", {"PALM": [one.ceiling for one in runs]}, "at least", MIN_CEILING)
    return replace(figure, more={"seconds_rounds": [round(one.seconds, 2) for one in runs]})
