"""The conformance suite for registry adapters, which uses only the port's interface.

Run each of `CHECKS` against your own `World`, with a prefix that nothing else uses. The checks wait only through
`world.sleep`, so they also run in simulated time. The runner must supply a timeout for a registry that never answers.
The checks cover what the port's docstrings promise, and where those defer to etcd, the behaviour common to etcd 3.4 and
3.5.
"""

from __future__ import annotations

from tests.conformance.ports import registry_keys, registry_leases, registry_transactions, registry_watches
from tests.conformance.ports.registry_world import Check, World

__all__ = ["CHECKS", "Check", "World"]

CHECKS: tuple[Check, ...] = tuple(
    check
    for theme in (registry_keys, registry_transactions, registry_leases, registry_watches)
    for name, check in vars(theme).items()
    if name.startswith("check_")
)
"""All checks, in definition order."""
