"""Edits a scenario's fault script while respecting the dependencies between its steps.

Some steps undo a fault, such as a `restart` after a crash or a `heal` after a network partition. This module calls
those steps repairs. Removing a repair but keeping its fault would cause a different, trivial failure. A repair is
therefore removed only if every fault that it undoes is removed too.
"""

from __future__ import annotations

from typing import Any, Collection, Iterator, Mapping

from palm.scenario.document import Tree, quote, unquote
from palm.scenario.fault_names import with_synonyms
from palm.scenario.targets import covers, parse_link
from palm.scenario.units import format_duration

Step = dict[str, Any]  # a tree: the keys of one step

_STOPPING_ACTIONS = with_synonyms(("crash", "drain", "upgrade"))
_STEP_REFERENCE_KEYS = ("after", "during")


def steps_of(tree: Tree) -> list[Step]:
    return [step for step in tree.get("script", []) if isinstance(step, dict)]


def id_of(step: Step) -> str:
    return unquote(step.get("id"))


def removable_faults(tree: Tree) -> list[str]:
    """Return the IDs of the script steps that may be removed while minimizing a scenario. Steps that undo a fault (such
    as `restart`) and steps that a check refers to are excluded.
    """
    steps, required = steps_of(tree), set(_required_steps(tree))
    return [id_of(step) for step in steps if id_of(step) not in required and not faults_undone_by(step, steps)]


def faults_undone_by(step: Step, steps: list[Step]) -> list[str]:
    """Return the ids of the fault steps that this step undoes. The list is empty if this step is itself a fault."""
    action = unquote(step.get("do"))
    if action == "restart":
        return [
            id_of(other) for other in steps if unquote(other.get("do")) in _STOPPING_ACTIONS and _restarts(step, other)
        ]
    if action == "heal":
        return [id_of(other) for other in steps if "link" in other and other is not step and _heals(step, other)]
    return []


def _heals(heal: Step, fault: Step) -> bool:
    return "link" not in heal or covers(parse_link(unquote(heal["link"])), parse_link(unquote(fault["link"])), None)


def _restarts(restart: Step, crash: Step) -> bool:
    target = unquote(restart.get("who"))
    return id_of(crash) in (
        unquote(restart.get("after", {}).get("step")),
        target.removeprefix("step:"),
    ) or target == unquote(crash.get("who"))


def _dependencies(step: Step) -> Iterator[str]:
    """Yield the IDs of the script steps that the given step refers to in its trigger or its target."""
    who = unquote(step.get("who"))
    names = step.get("after", {}).get("step"), step.get("when", {}).get("during")
    yield from map(unquote, filter(None, names))
    if who.startswith("step:"):
        yield who.removeprefix("step:")


def _required_steps(tree: Tree) -> Iterator[str]:
    """Yield the IDs of the script steps that the scenario's checks refer to. Also yield the IDs of the steps on which
    the referenced steps depend.
    """
    by_id = {id_of(step): step for step in steps_of(tree)}
    pending = [unquote(check.get(key)) for check in _expectations(tree) for key in _STEP_REFERENCE_KEYS if key in check]
    seen: set[str] = set()
    while pending:
        step = pending.pop()
        if step in by_id and step not in seen:
            seen.add(step)
            yield step
            pending += _dependencies(by_id[step])


def _expectations(tree: Tree) -> Iterator[dict[str, Any]]:
    for entries in tree.get("expect", {}).values():
        if isinstance(entries, list):
            yield from (entry for entry in entries if isinstance(entry, dict))


def with_only(tree: Tree, ids: Collection[str]) -> Tree:
    """Return the scenario with only the faults in `ids`. Steps that depend on a removed fault, or that only undo
    removed faults, are removed too.
    """
    steps = steps_of(tree)
    removed = {step_id for step_id in removable_faults(tree) if step_id not in ids}

    def is_orphaned(step: Step) -> bool:
        undone = faults_undone_by(step, steps)
        return not removed.isdisjoint(_dependencies(step)) or (bool(undone) and removed.issuperset(undone))

    while orphans := {id_of(step) for step in steps if is_orphaned(step)} - removed:
        removed |= orphans
    return _without(tree, removed)


def _without(tree: Tree, removed: set[str]) -> Tree:
    rest = [step for step in steps_of(tree) if id_of(step) not in removed]
    smaller = {key: value for key, value in tree.items() if key != "script"} if not rest else {**tree, "script": rest}
    if "expect" in smaller:
        smaller["expect"] = {
            phase: [_without_outside_steps(entry, removed) for entry in entries]
            if isinstance(entries, list)
            else entries
            for phase, entries in tree["expect"].items()
        }
    return smaller


def _without_outside_steps(check: Any, removed: set[str]) -> Any:  # any value in the tree
    if not isinstance(check, dict) or not isinstance(check.get("outside"), list):
        return check
    return {**check, "outside": [step_id for step_id in check["outside"] if unquote(step_id) not in removed]}


def without_faults(tree: Tree) -> Tree:
    return with_only(tree, ())


def with_fixed_times(tree: Tree, started: Mapping[str, int]) -> Tree:
    """Replace each fault's `after` trigger with the fixed time at which the fault was injected. The fault then no
    longer depends on another step of the scenario's script.
    """
    steps = steps_of(tree)
    return _with_triggers(
        tree,
        {
            id_of(step): {"at": format_duration(started[id_of(step)])}
            for step in steps
            if "after" in step
            and id_of(step) in started
            and not faults_undone_by(step, steps)
            and not unquote(step.get("who")).startswith("step:")
        },
    )


def with_relative_times(tree: Tree, started: Mapping[str, int]) -> Tree:
    """Replace each fault's fixed start time with a delay relative to the first fault. Moving the first fault then moves
    those other faults too.
    """
    ran = {id_of(step): step for step in steps_of(tree) if id_of(step) in started}
    first = min(ran, key=lambda id: (started[id], id), default="")
    triggers = {}
    for id, step in ran.items():
        if "at" in step and id != first:
            plus = {"plus": format_duration(offset_ns)} if (offset_ns := started[id] - started[first]) else {}
            triggers[id] = {"after": {"step": quote(first), **plus}}
    return _with_triggers(tree, triggers)


def with_event_triggers(tree: Tree, triggers: Mapping[str, tuple[str, str, str, int]]) -> Tree:
    """Change the given script steps so that each step is triggered by an event instead of starting at a fixed time.
    Each trigger is a tuple `(event, server, job, nth)`.
    """
    whens = {}
    for id, (event, server, job, nth) in triggers.items():
        names = {key: quote(name) for key, name in (("event", event), ("server", server), ("job", job)) if name}
        whens[id] = {"when": {**names, "nth": str(nth)}}
    return _with_triggers(tree, whens)


def _with_triggers(tree: Tree, triggers: Mapping[str, Tree]) -> Tree:
    """Return the scenario with new triggers, such as `{"at": "1s"}`, for the steps with the given ids."""

    def changed(step: Step) -> Step:
        rest = {name: value for name, value in step.items() if name not in ("id", "at", "after", "when")}
        return {"id": step["id"], **triggers[id_of(step)], **rest} if id_of(step) in triggers else step

    return {**tree, "script": list(map(changed, steps_of(tree)))} if triggers else tree
