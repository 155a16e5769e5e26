"""Parses a scenario's `stores` block, which describes clients that perform random operations on a server's key-value
store.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from palm.scenario.parsers import DURATION, FLAG, NAME, FieldKey, block_of, integer, list_of
from palm.scenario.units import S


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreWorkload:
    """A workload of random operations (reads, sets, appends and deletes) on a server's key-value store.

    The setting `operations` is the number of operations per client, `keys` is the number of distinct store keys, and
    `pause` is the time between operations. The settings `clients` and `readers` list the hosts of the read-write and
    read-only clients. A host that is listed twice runs two clients.
    """

    id: Annotated[str, FieldKey("id", NAME)]
    server: Annotated[str, FieldKey("server", NAME)]
    clients: Annotated[tuple[str, ...], FieldKey("clients", list_of(NAME, min_items=1))]
    readers: Annotated[tuple[str, ...], FieldKey("readers", list_of(NAME))] = ()
    """The hosts on which the store's read-only clients run."""
    operations: Annotated[int, FieldKey("operations", integer(1, 1_000_000))]
    keys: Annotated[int, FieldKey("keys", integer(1, 1_000))] = 2
    pause_ns: Annotated[int, FieldKey("pause", DURATION)] = 0
    timeout_ns: Annotated[int, FieldKey("timeout", DURATION)] = 20 * S
    """The timeout for one operation. The outcome of an operation that times out is unknown."""
    atomic: Annotated[bool, FieldKey("atomic", FLAG)] = False
    """Whether clients use increments, compare-and-set and put-if-absent instead of sets and appends."""
    ttl_ns: Annotated[int, FieldKey("ttl", DURATION)] = 0
    """The time to live that clients set on about half of their writes. If the value is 0, no key expires."""


STORES = list_of(block_of(StoreWorkload, "store workload"))
