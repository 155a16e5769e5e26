"""Generates slightly smaller variants of a scenario, smallest first.

The caller checks whether each variant is valid and still fails. No variant adds anything or increases a number, so a
search always terminates.
"""

from __future__ import annotations

import re
from typing import Any, Iterator

from palm.lab.shrink.script import Step, steps_of
from palm.scenario.document import Tree, quoted, said
from palm.scenario.units import MS, duration_ns, show_duration

Path = tuple[str | int, ...]


def changed(tree: Any, path: Path, value: Any) -> Any:  # any tree or list
    """Return a copy of the scenario with the entry at `path` set to `value`, or removed if `value` is None. The copy
    shares all unchanged parts with the original.
    """
    key, *rest = path
    if rest:
        value = changed(tree[key], tuple(rest), value)
    copy = tree.copy()
    if value is None:
        del copy[key]
    else:
        copy[key] = value
    return copy


def less(number: int) -> list[int]:
    """Return smaller numbers to try, starting at 1 and approaching `number`. `number - 1` is included only for small
    numbers.
    """
    steps = [1, number // 16, number // 4, number // 2, number * 3 // 4, number * 15 // 16]
    return [one for one in dict.fromkeys(steps) if 1 <= one < number]


def _number(word: object) -> int:
    """Return the value as an integer, or 0 if it is not a number."""
    text = said(word).replace("_", "")
    return int(text) if text.isascii() and text.isdecimal() else 0


def _lower(tree: Tree, *path: str | int) -> Iterator[Tree]:
    """Yield copies of the scenario in which the number at `path` is smaller. Nothing is yielded if `path` does not hold
    a number.
    """
    value: Any = tree
    for key in path:
        if isinstance(value, dict) and key not in value:
            return
        value = value[key]
    for one in less(_number(value)):
        yield changed(tree, path, str(one))


def _each_out(tree: Tree, *path: str | int, at_least: int = 0) -> Iterator[Tree]:
    """Yield copies of the scenario, each without one item of the list or mapping at `path`, starting with the last
    item.

    Nothing is yielded if fewer than `at_least` items would remain.
    """
    value: Any = tree
    for key in path:
        value = value.get(key, ()) if isinstance(value, dict) else value[key]
    if len(value) > at_least:
        for key in reversed(list(value) if isinstance(value, dict) else range(len(value))):
            yield changed(tree, (*path, key), None)


def fewer_messages(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with fewer jobs, clients, messages or store operations."""
    yield from _each_out(tree, "load", at_least=1)
    yield from _each_out(tree, "stores")
    for index in range(len(tree.get("stores", []))):
        for key in ("operations", "keys"):
            yield from _lower(tree, "stores", index, key)
        yield from _each_out(tree, "stores", index, "clients", at_least=1)
        yield from _each_out(tree, "stores", index, "readers")
    for index in range(len(tree["load"])):
        yield from _lower(tree, "load", index, "clients")
        yield from _lower(tree, "load", index, "messages", "count")


def half_the_messages(tree: Tree) -> Tree:
    half = tree
    for index, job in enumerate(tree["load"]):
        count = _number(job["messages"].get("count"))
        half = changed(half, ("load", index, "messages", "count"), str(-(-count // 2)))
    return half


def fewer_nodes(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with shorter routes, or with fewer servers, instances or hosts."""
    for index in range(len(tree["load"])):
        yield from _each_out(tree, "load", index, "route", at_least=1)
    yield from _each_out(tree, "world", "servers", at_least=1)
    for server in tree["world"]["servers"]:
        yield from _fewer_instances(tree, server)
        yield from _lower(tree, "world", "servers", server, "workers")
        if "hosts" in tree["world"]["servers"][server]:
            yield from _each_out(tree, "world", "servers", server, "hosts", at_least=1)
    yield from _each_out(tree, "world", "hosts", at_least=1)
    if _number(tree["world"].get("registry", {}).get("members")) > 1:
        yield changed(tree, ("world", "registry", "members"), None)


def _fewer_instances(tree: Tree, server: str) -> Iterator[Tree]:
    """Yield copies of the scenario in which a server has fewer instances. Script steps that targeted a removed instance
    are redirected to the last remaining instance.
    """
    block = tree["world"]["servers"][server]
    hosts = block.get("hosts", [])
    for left in less(_number(block.get("instances")) or len(hosts)):
        smaller = dict(block)
        if "instances" in smaller:
            smaller["instances"] = str(left)
        if hosts:
            smaller["hosts"] = hosts[:left]
        moved = changed(tree, ("world", "servers", server), smaller)
        for index, step in enumerate(steps_of(tree)):
            named = re.fullmatch(re.escape(server) + r"\[(\d+)\]", said(step.get("who")))
            if named is not None and int(named[1]) >= left:
                moved = changed(moved, ("script", index, "who"), quoted(f"{server}[{left - 1}]"))
        yield moved


def plainer(tree: Tree) -> Iterator[Tree]:
    """Yield simpler scenarios, each without one setting that only adds realism, such as network delays or call
    durations.
    """
    if "links" in tree:
        yield changed(tree, ("links",), None)
        yield from _each_out(tree, "links")
    for server, block in tree["world"]["servers"].items():
        for key in ("service", "options", "start", "port", "memory"):
            if key in block:
                yield changed(tree, ("world", "servers", server, key), None)
    for index, job in enumerate(tree["load"]):
        for key in ("takes", "start", "deadline", "ordered"):
            if key in job:
                yield changed(tree, ("load", index, key), None)


# -- the numbers of a script ------------------------------------------------------------------------------------------


def earlier_events(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios in which a fault is triggered by an earlier occurrence of the same event (a smaller `nth` in its
    `when` trigger).
    """
    for index, step in enumerate(steps_of(tree)):
        if isinstance(step.get("when"), dict):
            yield from _lower(tree, "script", index, "when", "nth")


def rounder(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios in which the fault script's times are rounded: first all of the times at once, and then each time
    separately.
    """
    steps = steps_of(tree)
    times: dict[Path, int] = {
        (index, *path): _time(step, path) for index, step in enumerate(steps) for path in _times(step)
    }
    together = tree
    for spot, time in times.items():
        for value in _round(time)[:1]:
            together = changed(together, ("script", *spot), show_duration(value))
    if together is not tree:
        yield together
    for spot, time in times.items():
        for value in _round(time):
            yield changed(tree, ("script", *spot), show_duration(value))


def shorter(tree: Tree) -> Iterator[Tree]:
    """Yield scenarios with shorter faults, or with shorter delays between steps."""
    for index, step in enumerate(steps_of(tree)):
        for path in _times(step):
            for value in () if path == ("at",) else _shorter(_time(step, path)):
                yield changed(tree, ("script", index, *path), show_duration(value))


def _times(step: Step) -> Iterator[tuple[str, ...]]:
    for path in (("at",), ("for",), ("by",), ("after", "plus")):
        if _time(step, path):
            yield path


def _time(step: Step, path: tuple[str, ...]) -> int:
    """Return a time from the scenario in ns, or 0 if there is none."""
    value: Any = step
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    try:
        return duration_ns(said(value))
    except ValueError:
        return 0


def _round(time: int) -> list[int]:
    """Return the time rounded to one and to two significant digits. Values that are rounded up come first, because a
    longer fault is more likely to reproduce the failure.
    """
    found = []
    for digits in (1, 2):
        unit: int = 10 ** max(0, len(str(time)) - digits)
        found += [-(-time // unit) * unit, time // unit * unit]
    return [one for one in dict.fromkeys(found) if one and _digits(one) < _digits(time)]


def _shorter(time: int) -> list[int]:
    """Return a tenth, a quarter and a half of the time, each rounded to one significant digit. Times under a
    millisecond are omitted, because they are too short to reproduce by hand.
    """
    found = []
    for part in (time // 10, time // 4, time // 2):
        unit: int = 10 ** max(0, len(str(part)) - 1)
        found.append(part // unit * unit)
    return [one for one in dict.fromkeys(found) if one >= MS and _digits(one) <= _digits(time)]


def _digits(time: int) -> int:
    return len(str(time).rstrip("0"))


# -- what is expected -------------------------------------------------------------------------------------------------


def only_check(tree: Tree, name: str) -> Tree:
    """Return a copy of the scenario without the expectations that are unrelated to the check called `name`."""
    kept = {phase: _named(phase, entries, name) for phase, entries in tree.get("expect", {}).items()}
    kept = {phase: entries for phase, entries in kept.items() if entries}
    rest = {key: value for key, value in tree.items() if key != "expect"}
    return {**rest, "expect": kept} if kept else rest


def _named(phase: str, entries: Any, name: str) -> Any:  # a list or a scalar
    if phase == "never":
        return entries if name.startswith("never ") else []
    if not isinstance(entries, list):
        return entries
    return [one for one in entries if said(one.get("check")) == name]


def fewer_checks(tree: Tree) -> Iterator[Tree]:
    for phase, entries in tree.get("expect", {}).items():
        if isinstance(entries, list):
            yield from _each_out(tree, "expect", phase)


def count_of(tree: Tree) -> tuple[int, int]:
    """Return the number of messages (including store operations) and the number of server processes."""
    messages = sum(_number(job["messages"].get("count")) * (_number(job.get("clients")) or 1) for job in tree["load"])
    messages += sum(_number(use["operations"]) * len(use["clients"]) for use in tree.get("stores", []))
    servers = tree["world"]["servers"].values()
    return messages, sum(_number(one.get("instances")) or len(one.get("hosts", [1])) * _each(one) for one in servers)


def _each(server: Tree) -> int:
    """Return the number of a server's instances on each host, not counting the leader that coordinates a parallel
    server's workers.
    """
    return _number(server.get("workers")) or 1
