"""Edits a scenario's fault script while respecting the dependencies between its steps.

Some steps undo a fault, such as a `restart` after a crash or a `heal` after a network partition. This module calls
those steps repairs. Removing a repair but keeping its fault would cause a different, trivial failure. A step that
undoes faults is therefore removed only together with all of those faults.
"""

from __future__ import annotations

from typing import Any, Collection, Iterator, Mapping

from palm.scenario.document import Tree, quoted, said
from palm.scenario.names import covers, parse_link
from palm.scenario.units import show_duration

Step = dict[str, Any]  # a tree: the keys of one step

_KILLS = ("crash", "drain", "upgrade")
_NAMED_BY_CHECKS = ("after", "during")


def steps_of(tree: Tree) -> list[Step]:
    return [step for step in tree.get("script", []) if isinstance(step, dict)]


def id_of(step: Step) -> str:
    return said(step.get("id"))


def faults(tree: Tree) -> list[str]:
    """Return the IDs of the script steps that may be removed while minimizing a scenario. Steps that undo a fault (such
    as `restart`) and steps that a check refers to are excluded.
    """
    steps, kept = steps_of(tree), set(_kept(tree))
    return [id_of(step) for step in steps if id_of(step) not in kept and not mended_by(step, steps)]


def mended_by(step: Step, steps: list[Step]) -> list[str]:
    """Return the ids of the fault steps that this step undoes. The list is empty if this step is itself a fault."""
    do = said(step.get("do"))
    if do == "restart":
        return [id_of(one) for one in steps if said(one.get("do")) in _KILLS and _is_for(step, one)]
    if do == "heal":
        return [id_of(one) for one in steps if "link" in one and one is not step and _heals(step, one)]
    return []


def _heals(heal: Step, one: Step) -> bool:
    return "link" not in heal or covers(parse_link(said(heal["link"])), parse_link(said(one["link"])), None)


def _is_for(restart: Step, crash: Step) -> bool:
    who = said(restart.get("who"))
    return id_of(crash) in (_after(restart), who.removeprefix("step:")) or who == said(crash.get("who"))


def _after(step: Step) -> str:
    after = step.get("after")
    return said(after.get("step")) if isinstance(after, dict) else ""


def _needs(step: Step) -> Iterator[str]:
    """Yield the IDs of the script steps that the given step refers to in its trigger or its target."""
    if after := _after(step):
        yield after
    when = step.get("when")
    if isinstance(when, dict) and "during" in when:
        yield said(when["during"])
    if said(step.get("who")).startswith("step:"):
        yield said(step["who"]).removeprefix("step:")


def _kept(tree: Tree) -> Iterator[str]:
    """Yield the IDs of the script steps that the scenario's checks refer to, and of the steps that those depend on."""
    by_id = {id_of(step): step for step in steps_of(tree)}
    asked = [said(one.get(key)) for one in _expected(tree) for key in _NAMED_BY_CHECKS if key in one]
    seen: set[str] = set()
    while asked:
        step = asked.pop()
        if step in by_id and step not in seen:
            seen.add(step)
            yield step
            asked += _needs(by_id[step])


def _expected(tree: Tree) -> Iterator[dict[str, Any]]:
    for entries in tree.get("expect", {}).values():
        if isinstance(entries, list):
            yield from (one for one in entries if isinstance(one, dict))


def with_only(tree: Tree, ids: Collection[str]) -> Tree:
    """Return the scenario with only the faults in `ids`. Steps that depend on a removed fault, or that only undo
    removed faults, are removed too.
    """
    steps = steps_of(tree)
    gone = {one for one in faults(tree) if one not in ids}
    while True:
        more = {
            id_of(step)
            for step in steps
            if id_of(step) not in gone
            and (any(one in gone for one in _needs(step)) or _mends_nothing(mended_by(step, steps), gone))
        }
        if not more:
            break
        gone |= more
    return _without(tree, gone)


def _mends_nothing(mended: list[str], gone: set[str]) -> bool:
    return bool(mended) and gone.issuperset(mended)


def _without(tree: Tree, gone: set[str]) -> Tree:
    rest = [step for step in steps_of(tree) if id_of(step) not in gone]
    smaller = {key: value for key, value in tree.items() if key != "script"} if not rest else {**tree, "script": rest}
    if "expect" in smaller:
        smaller["expect"] = {
            phase: [_outside_less(one, gone) for one in entries] if isinstance(entries, list) else entries
            for phase, entries in tree["expect"].items()
        }
    return smaller


def _outside_less(check: Any, gone: set[str]) -> Any:  # any value in the tree
    if not isinstance(check, dict) or not isinstance(check.get("outside"), list):
        return check
    return {**check, "outside": [one for one in check["outside"] if said(one) not in gone]}


def without_faults(tree: Tree) -> Tree:
    return with_only(tree, ())


def untied(tree: Tree, started: Mapping[str, int]) -> Tree:
    """Replace each fault's `after` trigger with the fixed time at which the fault ran, so that the fault no longer
    depends on another step.
    """
    steps = steps_of(tree)

    def free(step: Step) -> Step:
        tied = "after" in step and not mended_by(step, steps) and id_of(step) in started
        if not tied or said(step.get("who")).startswith("step:"):
            return step
        return _triggered(step, "at", show_duration(started[id_of(step)]))

    return {**tree, "script": [free(step) for step in steps]} if steps else tree


def tied(tree: Tree, started: Mapping[str, int]) -> Tree:
    """Reschedule all faults that have a fixed start time relative to the first fault, so that moving the first fault
    moves all of them.
    """
    steps = steps_of(tree)
    order = sorted((started[id_of(step)], id_of(step)) for step in steps if id_of(step) in started)
    if not order:
        return tree
    begin, first = order[0]

    def tie(step: Step) -> Step:
        if "at" not in step or id_of(step) == first or id_of(step) not in started:
            return step
        later = started[id_of(step)] - begin
        return _triggered(step, "after", {"step": quoted(first), **({"plus": show_duration(later)} if later else {})})

    return {**tree, "script": [tie(step) for step in steps]}


def _triggered(step: Step, key: str, trigger: Any) -> Step:  # a tree or a scalar
    rest = {name: value for name, value in step.items() if name not in ("id", "at", "after", "when")}
    return {"id": step["id"], key: trigger, **rest}


def on_event(tree: Tree, triggers: Mapping[str, tuple[str, str, str, int]]) -> Tree:
    """Change the given steps so that an event, identified by (event, server, job, nth), triggers each one instead of a
    fixed time.
    """

    def on(step: Step) -> Step:
        if id_of(step) not in triggers:
            return step
        event, server, job, nth = triggers[id_of(step)]
        when = {"event": quoted(event)}
        when.update({key: quoted(name) for key, name in (("server", server), ("job", job)) if name})
        return _triggered(step, "when", {**when, "nth": str(nth)})

    return {**tree, "script": [on(step) for step in steps_of(tree)]}
