"""The table that compares both worlds, built from the output of `palm simulate --compare --json`."""

from __future__ import annotations

from typing import Any

from tools.compare_worlds import checks, jobs, quantiles, row


def found(real: str = "holds") -> dict[str, Any]:
    def figures(what: str, sim: float | None, is_real: float | None) -> dict[str, Any]:
        off = None if sim is None or not is_real else sim / is_real - 1
        return {"what": what, "unit": "ms", "sim": sim, "real": is_real, "off": off}

    return {
        "name": "one.yaml",
        "impossible": [],
        "checks": [{"check": "drained", "verdict": real}, {"check": "drained", "verdict": "holds"}],
        "simulated": {"verdict": "holds", "verdicts": ["holds", "holds"]},
        "figures": [
            *(figures(f"main: in flight {one}", 30.0, 20.0) for one in ("p50", "p90", "p99")),
            *(figures(f"main: in flight, outside the faults {one}", None, None) for one in ("p50", "p90", "p99")),
            figures("main: from first to last", 9_000.0, 10_000.0),
        ],
    }


def test_agreeing_checks_are_counted_and_others_are_named() -> None:
    """Two checks with the same name count separately."""
    assert checks(found()) == "2 of 2"
    assert checks(found("broken")) == "1 of 2: drained: simulated holds, real broken"


def test_quantiles_use_all_messages_if_none_was_outside_the_faults() -> None:
    """Each cell gives the simulated value, the real value and the difference."""
    assert quantiles(found()) == ["30.0 ms / 20.0 ms (+50%)"] * 3 and jobs(found()) == "9.0 s / 10.0 s (-10%)"
    assert row(found()).count("|") == 7


def test_scenario_that_did_not_run_shows_the_reason() -> None:
    """It may have failed to start, or been rejected."""
    assert row({"name": "x", "error": "no etcd"}) == "| x | did not run: no etcd | | | | |"
    assert "step a" in row({"name": "x", "impossible": ["step a: y: z"]})
