"""Converts a test's Python values to the text that a scenario file would contain."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from palm.scenario.distributions import format_distribution
from palm.scenario.document import Tree, quote
from palm.scenario.units import format_duration
from palm.sim.kernel import NANOSECONDS

_DURATION_KEYS = {
    *("at", "by", "for", "plus", "within", "grace", "p50", "p99"),
    *("ttl", "renew", "token", "progress", "handling", "handover", "frame", "message", "deadline"),
}


def as_tree(keys: Mapping[str, Any]) -> Tree:
    """Convert Python keyword arguments to the text values that a scenario file would contain.

    Depending on the name of the keyword argument, a number without a unit is interpreted as seconds, a probability or
    bytes per second.
    """
    return {key: _as_yaml_value(key, value) for key, value in keys.items() if value is not None}


def _as_yaml_value(key: str, value: Any) -> Any:
    match value:
        case bool():
            return str(value).lower()
        case str():
            return quote(value)
        case int() | float() if key in _DURATION_KEYS:
            return "-" * (value < 0) + format_duration(round(abs(value) * NANOSECONDS))
        case int() | float() if key in ("chance", "twice", "shuffle"):
            return f"{100 * value:.6f}%"
        case int() if key == "rate":
            return f"{value}B/s"
        case Mapping():
            return as_tree(value)
        case list() | tuple():
            return [_as_yaml_value(key, item) for item in value]
    return format_distribution(value) if hasattr(value, "sample") else str(value)
