"""Generates slightly smaller variants of a scenario, smallest first.

The caller checks whether each variant is valid and still fails. No variant adds anything or increases a number, so a
search always terminates.
"""

from __future__ import annotations

import re
from typing import Any, Iterator

from palm.lab.shrink.script import Step, steps_of
from palm.scenario.document import Tree, quote, unquote
from palm.scenario.units import MS, duration_ns, format_duration

Path = tuple[str | int, ...]


def with_value(tree: Any, path: Path, value: Any) -> Any:  # any tree or list
    """Return a copy of the scenario with the entry at `path` set to `value`. If `value` is None, the copy omits the
    entry. The copy shares all unchanged parts with the original.
    """
    key, *rest = path
    if rest:
        value = with_value(tree[key], tuple(rest), value)
    copy = tree.copy()
    if value is None:
        del copy[key]
    else:
        copy[key] = value
    return copy


def _value_at(tree: Any, path: Path) -> Any:  # any tree or list
    """Return the entry at `path`, or None if a mapping on the way lacks its key."""
    for key in path:
        tree = tree[key] if isinstance(key, int) else tree.get(key) if isinstance(tree, dict) else None
    return tree


def smaller_numbers(number: int) -> list[int]:
    """Return a few smaller values to try in place of `number`. The values are in ascending order, starting at 1. The
    list includes `number - 1` only if `number` is small.
    """
    steps = [1, number // 16, number // 4, number // 2, number * 3 // 4, number * 15 // 16]
    return [candidate for candidate in dict.fromkeys(steps) if 1 <= candidate < number]


def _number(value: object) -> int:
    """Return the value as an integer, or 0 if it is not a number."""
    text = unquote(value).replace("_", "")
    return int(text) if text.isascii() and text.isdecimal() else 0


def _with_smaller_number(tree: Tree, *path: str | int) -> Iterator[Tree]:
    """Yield copies of the scenario in which the number at `path` is smaller. Nothing is yielded if `path` does not hold
    a number.
    """
    for candidate in smaller_numbers(_number(_value_at(tree, path))):
        yield with_value(tree, path, str(candidate))


def _without_each_item(tree: Tree, *path: str | int, min_items: int = 0) -> Iterator[Tree]:
    """Yield copies of the scenario that each omit one item from the list or mapping at `path`. The first copy omits the
    last item.

    Nothing is yielded if fewer than `min_items` items would remain.
    """
    value = _value_at(tree, path) or ()
    if len(value) > min_items:
        for key in reversed(list(value) if isinstance(value, dict) else range(len(value))):
            yield with_value(tree, (*path, key), None)


def fewer_messages(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with fewer jobs, clients, messages or store operations."""
    yield from _without_each_item(tree, "load", min_items=1)
    yield from _without_each_item(tree, "stores")
    for index in range(len(tree.get("stores", []))):
        for key in ("operations", "keys"):
            yield from _with_smaller_number(tree, "stores", index, key)
        yield from _without_each_item(tree, "stores", index, "clients", min_items=1)
        yield from _without_each_item(tree, "stores", index, "readers")
    for index in range(len(tree.get("load", []))):
        yield from _with_smaller_number(tree, "load", index, "clients")
        yield from _with_smaller_number(tree, "load", index, "messages", "count")


def half_the_messages(tree: Tree) -> Tree:
    for index, job in enumerate(tree.get("load", [])):
        count = _number(job["messages"].get("count"))
        tree = with_value(tree, ("load", index, "messages", "count"), str(-(-count // 2)))
    return tree


def fewer_nodes(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with shorter routes, or with fewer servers, instances or hosts."""
    for index in range(len(tree.get("load", []))):
        yield from _without_each_item(tree, "load", index, "route", min_items=1)
    yield from _without_each_item(tree, "world", "servers", min_items=1)
    for server in tree["world"]["servers"]:
        yield from _fewer_instances(tree, server)
        yield from _with_smaller_number(tree, "world", "servers", server, "workers")
        yield from _without_each_item(tree, "world", "servers", server, "hosts", min_items=1)
    yield from _without_each_item(tree, "world", "hosts", min_items=1)
    if _number(tree["world"].get("registry", {}).get("members")) > 1:
        yield with_value(tree, ("world", "registry", "members"), None)


def _fewer_instances(tree: Tree, server: str) -> Iterator[Tree]:
    """Yield copies of the scenario in which a server has fewer instances. Script steps that targeted a removed instance
    are redirected to the last remaining instance.
    """
    block = tree["world"]["servers"][server]
    hosts = block.get("hosts", [])
    for count in smaller_numbers(_number(block.get("instances")) or len(hosts)):
        smaller = dict(block)
        if "instances" in smaller:
            smaller["instances"] = str(count)
        if hosts:
            smaller["hosts"] = hosts[:count]
        variant = with_value(tree, ("world", "servers", server), smaller)
        for index, step in enumerate(steps_of(tree)):
            named = re.fullmatch(re.escape(server) + r"\[(\d+)\]", unquote(step.get("who")))
            if named is not None and int(named[1]) >= count:
                variant = with_value(variant, ("script", index, "who"), quote(f"{server}[{count - 1}]"))
        yield variant


def fewer_settings(tree: Tree) -> Iterator[Tree]:
    """Yield simpler scenarios, each without one setting that only adds realism, such as network delays or call
    durations.
    """
    if "links" in tree:
        yield with_value(tree, ("links",), None)
        yield from _without_each_item(tree, "links")
    for server, block in tree["world"]["servers"].items():
        for key in ("service", "options", "start", "port", "memory"):
            if key in block:
                yield with_value(tree, ("world", "servers", server, key), None)
    for index, job in enumerate(tree.get("load", [])):
        for key in ("takes", "start", "deadline", "ordered"):
            if key in job:
                yield with_value(tree, ("load", index, key), None)


# -- the numbers of a script ------------------------------------------------------------------------------------------


def earlier_events(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios in which a fault is triggered by an earlier occurrence of the same event (a smaller `nth` in its
    `when` trigger).
    """
    for index in range(len(steps_of(tree))):
        yield from _with_smaller_number(tree, "script", index, "when", "nth")


def rounder_times(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios in which the fault script's times are rounded: first all of the times at once, and then each time
    separately.
    """
    steps = steps_of(tree)
    times: dict[Path, int] = {
        (index, *path): _time_at(step, path) for index, step in enumerate(steps) for path in _time_paths(step)
    }
    together = tree
    for location, time in times.items():
        for value in _rounded_values(time)[:1]:
            together = with_value(together, ("script", *location), format_duration(value))
    if together is not tree:
        yield together
    for location, time in times.items():
        for value in _rounded_values(time):
            yield with_value(tree, ("script", *location), format_duration(value))


def shorter_times(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with shorter faults, or with shorter delays between steps."""
    for index, step in enumerate(steps_of(tree)):
        for path in _time_paths(step):
            for value in () if path == ("at",) else _shorter_values(_time_at(step, path)):
                yield with_value(tree, ("script", index, *path), format_duration(value))


def _time_paths(step: Step) -> list[tuple[str, ...]]:
    return [path for path in (("at",), ("for",), ("by",), ("after", "plus")) if _time_at(step, path)]


def _time_at(step: Step, path: tuple[str, ...]) -> int:
    """Return the time value (in ns) at `path` in a script step, or 0 if the step has no valid time at that path."""
    try:
        return duration_ns(unquote(_value_at(step, path)))
    except ValueError:
        return 0


def _rounded_values(time: int) -> list[int]:
    """Return the values obtained by rounding `time` up and down, first to one significant digit and then to two.
    Rounding up is tried before rounding down, because a longer fault is more likely to reproduce the failure.
    """
    values = []
    for digits in (1, 2):
        unit: int = 10 ** max(0, len(str(time)) - digits)
        values += [-(-time // unit) * unit, time // unit * unit]
    return [candidate for candidate in dict.fromkeys(values) if candidate and _digits(candidate) < _digits(time)]


def _shorter_values(time: int) -> list[int]:
    """Return a tenth, a quarter and a half of the time, each rounded to one significant digit. Times under a
    millisecond are omitted, because a person could not reproduce such short timings manually.
    """
    values = []
    for part in (time // 10, time // 4, time // 2):
        unit: int = 10 ** max(0, len(str(part)) - 1)
        values.append(part // unit * unit)
    return [candidate for candidate in dict.fromkeys(values) if candidate >= MS and _digits(candidate) <= _digits(time)]


def _digits(time: int) -> int:
    return len(str(time).rstrip("0"))


# -- what is expected -------------------------------------------------------------------------------------------------


def only_check(tree: Tree, name: str) -> Tree:
    """Return a copy of the scenario without the expectations that are unrelated to the check called `name`."""
    kept = {phase: _expectations_named(phase, entries, name) for phase, entries in tree.get("expect", {}).items()}
    kept = {phase: entries for phase, entries in kept.items() if entries}
    rest = {key: value for key, value in tree.items() if key != "expect"}
    return {**rest, "expect": kept} if kept else rest


def _expectations_named(phase: str, entries: Any, name: str) -> Any:  # a list or a scalar
    if phase == "never":
        return entries if name.startswith("never ") else []
    if not isinstance(entries, list):
        return entries
    return [entry for entry in entries if unquote(entry.get("check")) == name]


def fewer_checks(tree: Tree) -> Iterator[Tree]:
    for phase, entries in tree.get("expect", {}).items():
        if isinstance(entries, list):
            yield from _without_each_item(tree, "expect", phase)


def count_messages_and_processes(tree: Tree) -> tuple[int, int]:
    """Return the number of messages (including store operations) and the number of server processes."""
    messages = sum(
        _number(job["messages"].get("count")) * (_number(job.get("clients")) or 1) for job in tree.get("load", [])
    )
    messages += sum(_number(workload["operations"]) * len(workload["clients"]) for workload in tree.get("stores", []))
    servers = tree["world"]["servers"].values()
    return messages, sum(
        _number(server.get("instances")) or len(server.get("hosts", [1])) * (_number(server.get("workers")) or 1)
        for server in servers
    )
