"""The options that `pytest --palm-check` and its test runner for Django share.

pytest reads them at every start, so this module imports nothing of PALM.
"""

from __future__ import annotations

from collections.abc import Callable


def add_suite_check_options(add_option: Callable[..., object]) -> None:
    add_option(
        "--palm-check-budget",
        type=float,
        metavar="SECONDS",
        help="CPU time for the check's replays (default: no limit)",
    )
    add_option("--palm-steps", action="store_true", help="show every step of the check's findings")
    add_option(
        "--palm-accept",
        action="append",
        default=[],
        metavar="ID",
        help="accept a finding of the check, and save that in pyproject.toml",
    )
