"""Tracks the affinity keys whose calls need more than one instance.

If every sender filled the instances in a hot key's order, the first would have a queue while the last is idle. A sender
therefore ignores such a key for a while, and balances its calls like any others.
"""

from __future__ import annotations

from msgspec import Struct

from palm.core.bounded import put_bounded

HOT_NS = 2_000_000_000
"""How long a key stays hot, or up to four times as long if other senders' calls made it so."""

MAX_EXTENSION_NS = 30_000_000_000
"""How much longer a key stays hot while other senders keep the instances busy. Their calls may have other keys, and be
slow only because their caches are cold, so the sender must try the first choice again at some time.
"""

MIN_OVERFLOWS = 8
"""How many of a key's calls must find its instance full, within `HOT_NS`, to make it hot. Fewer may be chance."""

MAX_KEYS = 1_024

_SCRAMBLE = 2_654_435_761


class _Heat(Struct):
    until: int
    overflows: int = 0
    is_shared: bool = False
    """Whether other senders cause the load, so that it can last while this one is idle."""


class HotKeys:
    """The keys of one sender that are hot, or may become so."""

    def __init__(self) -> None:
        self.recent: dict[bytes, _Heat] = {}

    def record_overflow(self, key: bytes, now: int, *, is_shared: bool) -> None:
        """Record that a call found its instance occupied by calls with the same key, or crowded by other senders."""
        if key not in self.recent:
            put_bounded(self.recent, key, _Heat(now + HOT_NS), MAX_KEYS)
        heat = self.recent[key]
        heat.overflows += 1
        if is_shared:
            # Jitter from the clock's low digits, because senders that return together would crowd the instance again.
            heat.is_shared, heat.until = True, now + HOT_NS + now * _SCRAMBLE % (3 * HOT_NS)

    def is_hot(self, key: bytes, now: int, *, is_sender_idle: bool, is_load_lasting: bool) -> bool:
        """Whether to ignore the key. `is_load_lasting` means that other senders still seem to be using it heavily."""
        heat = self.recent.get(key)
        if heat is None:
            return False
        if heat.is_shared and is_load_lasting and now < heat.until + MAX_EXTENSION_NS:
            return True
        if now >= heat.until or (is_sender_idle and not heat.is_shared):
            del self.recent[key]
            return False
        return heat.is_shared or heat.overflows >= MIN_OVERFLOWS
