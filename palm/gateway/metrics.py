"""`GET /metrics`: the cluster in Prometheus' text format."""

from __future__ import annotations

from collections import Counter
from typing import Iterable, Iterator, Mapping

from palm.core.message import FunctionCounts
from palm.runtime.client.activity import Function
from palm.runtime.client.survey import InstanceStatus

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

LENGTHS = range(17, 37)
"""Bounds of the buckets: powers of two from 131 µs to 69 s, as instances count by these. They are the same for all
functions, so that buckets can be added."""


def exposition(standings: Iterable[InstanceStatus], totals: Mapping[Function, FunctionCounts]) -> str:
    return "".join(f"{line}\n" for line in _lines(standings, totals))


def _lines(standings: Iterable[InstanceStatus], totals: Mapping[Function, FunctionCounts]) -> Iterator[str]:
    yield from _head("palm_instances", "gauge", "Instances by state, as palm ps has it")
    for (server, state), count in sorted(Counter((one.instance.server, one.state) for one in standings).items()):
        yield f'palm_instances{{server="{_text(server)}",state="{state}"}} {count}'
    functions = [
        (f'server="{_text(server)}",function="{_text(name)}"', counts)
        for (server, name), counts in sorted(totals.items())
    ]
    yield from _head("palm_messages_total", "counter", "Messages that have ended")
    yield from (f"palm_messages_total{{{labels}}} {counts.ended}" for labels, counts in functions)
    yield from _head("palm_messages_failed_total", "counter", "Of these, the ones that ended in an error")
    yield from (f"palm_messages_failed_total{{{labels}}} {counts.failed}" for labels, counts in functions)
    yield from _head("palm_messages_in_flight", "gauge", "Messages that wait or run")
    yield from (f"palm_messages_in_flight{{{labels}}} {counts.in_flight}" for labels, counts in functions)
    timed = [(labels, counts) for labels, counts in functions if counts.name]
    yield from _head("palm_queue_seconds_total", "counter", "Time that messages waited for their function")
    for labels, counts in timed:
        yield f"palm_queue_seconds_total{{{labels}}} {(counts.took_us - counts.ran_us) / 1e6}"
    yield from _head("palm_function_seconds_total", "counter", "Time that messages were in their function")
    yield from (f"palm_function_seconds_total{{{labels}}} {counts.ran_us / 1e6}" for labels, counts in timed)
    yield from _head("palm_message_seconds", "histogram", "Time of each message, from queue to end")
    for labels, counts in timed:
        yield from _histogram(labels, counts)


def _head(name: str, kind: str, about: str) -> Iterator[str]:
    yield f"# HELP {name} {about}"
    yield f"# TYPE {name} {kind}"


def _histogram(labels: str, counts: FunctionCounts) -> Iterator[str]:
    for length in LENGTHS:
        within = sum(counts.by_length[: length + 1])
        yield f'palm_message_seconds_bucket{{{labels},le="{(1 << length) / 1e9}"}} {within}'
    total = sum(counts.by_length)
    yield f'palm_message_seconds_bucket{{{labels},le="+Inf"}} {total}'
    yield f"palm_message_seconds_sum{{{labels}}} {counts.took_us / 1e6}"
    yield f"palm_message_seconds_count{{{labels}}} {total}"


def _text(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
