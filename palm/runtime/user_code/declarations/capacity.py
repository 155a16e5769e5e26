"""Computes from each function's options how many of the function's messages an instance can process at once."""

from __future__ import annotations

from typing import Mapping, NamedTuple

from palm.core.kinds import Traits
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import is_async_def, options_of


class Capacity(NamedTuple):
    """The limits of one function."""

    calls: int
    """How many calls run at once; 0 for no limit."""
    batch: int
    """The maximum number of messages in one call; 0 if the function takes a single message."""
    rate: float
    """Calls per second for the whole server; 0 for no limit."""
    is_plain: bool
    """Whether the function is an ordinary `def` function with no batching or rate limit. All functions of a server that
    have this flag share one thread.
    """
    reduces: bool = False
    """Whether the function belongs to a reduction. A reduction combines each batch of messages into one partial
    result.
    """
    maps: bool = False
    """Whether the function belongs to a map-reduce, whose leader decides how many messages run together."""
    is_live: bool = False

    @property
    def slots(self) -> int:
        """The number of messages that an instance must hold to keep this function busy. For a function that takes
        batches, this includes enough messages to fill the next batch.
        """
        return self.calls * (2 * self.batch or 1)


def capacity_of(function: Function, traits: Traits) -> Capacity:
    options = options_of(function)
    is_async = is_async_def(function)
    calls = options.concurrency or (0 if is_async and options.batch is None else 1)
    if is_async and traits.join == "order":
        calls = 1
    is_plain = calls == 1 and not (is_async or options.process or options.batch or options.rate or traits.kind.reduces)
    is_plain = is_plain and not options.has_own_threads
    kind = traits.kind
    return Capacity(calls, options.batch or 0, options.rate, is_plain, kind.reduces, kind.maps, options.live)


def published_capacities(functions: Mapping[str, Function], traits: Traits) -> tuple[int, ...]:
    """Return the value of `Instance.capacities`."""
    if traits.scatter is not None:  # its functions run parts, of which a message may have any number
        return ()
    capacities = [capacity_of(function, traits) for function in functions.values()]
    return tuple(0 if capacity.rate else capacity.calls * (capacity.batch or 1) for capacity in capacities)


def published_slots(
    functions: Mapping[str, Function], hooks: Mapping[str, Function], traits: Traits
) -> tuple[int, ...]:
    """Return the number of messages that senders may have outstanding for each function.

    The instance publishes these limits in its registry record, as `Instance.slots`. A limit of 0 means unlimited, and
    is used for a function whose messages may have to wait even when the function has free capacity. For example, a
    server that joins the branches of a route holds a message until the messages from the other branches arrive.
    Likewise, the leader of a parallel server holds a message until its retry delay has passed, and that of a
    map-reduce until a worker is idle.
    """

    def slots(function: Function) -> int:
        involved = [function, *hooks.values()] if traits.scatter is not None else [function]
        holds_retries = traits.kind.parallel and any(options_of(method).retries for method in involved)
        if traits.join != "arrival" or holds_retries or traits.kind.maps:
            return 0
        slot_counts = [capacity_of(method, traits).slots for method in involved]
        # Each worker also holds one message in reserve, which must not take the place of another worker's.
        return min(slot_counts) and max(slot_counts) + traits.kind.parallel

    return tuple(map(slots, functions.values()))
