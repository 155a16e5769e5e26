"""Parses a scenario's `script` block, which is a list of steps. Each step has an action, such as a crash, and a trigger
that determines when the action happens.

The tuple `EVENTS` lists the kinds of cluster event that can trigger a step.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Mapping

from palm.scenario.actions import ACTIONS, Action
from palm.scenario.fault_names import as_action, one_of_actions, with_synonyms
from palm.scenario.parsers import (
    DURATION,
    NAME,
    FieldKey,
    Parser,
    block_of,
    exactly_one,
    integer,
    keys_of,
    list_of,
    one_of,
    parse_block,
    variant_schemas,
)
from palm.scenario.yaml_strict import Node, YamlMapping

EVENTS = (
    "sent",
    "delivered",
    "handling",
    "answered",
    "registered",
    "lease-expired",
    "watch-event",
    "elected",
    "committing",
    "mark",
)
JOB_EVENTS = frozenset({"sent", "delivered", "handling", "answered", "mark"})
INSTANCE_EVENTS = frozenset(
    {"handling", "answered", "registered", "lease-expired", "elected", "watch-event", "committing", "mark"}
)
"""The kinds of event that occur at a particular server instance. A fault that is triggered by an event at a server
instance can select that instance as its target by writing `who: that`.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class At:
    """Triggers a script step at a fixed time."""

    at_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class After:
    """Triggers a script step after another step has run, with the delay given by the key `plus`. The delay is measured
    from the start of the other step's fault, not from its end.
    """

    step: Annotated[str, FieldKey("step", NAME)]
    plus_ns: Annotated[int, FieldKey("plus", DURATION)] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class When:
    """Triggers a script step when a matching event occurs for the n-th time, where n is the value of the key `nth`. If
    the key `during` names another step, only events that occur while that step's fault is active are counted.
    """

    event: Annotated[str, FieldKey("event", one_of("an event", EVENTS))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    job: Annotated[str | None, FieldKey("job", NAME)] = None
    name: Annotated[str | None, FieldKey("name", NAME)] = None
    """The name of the point in user code that triggers the step. User code marks the point by passing this name to
    `self.mark`.
    """
    nth: Annotated[int, FieldKey("nth", integer(1, 10**12))] = 1
    during: Annotated[str | None, FieldKey("during", NAME)] = None


Trigger = At | After | When


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One step of a scenario's fault script: an action, such as a crash, and the trigger that determines when it
    happens.
    """

    id: str
    trigger: Trigger
    action: Action
    action_name: str
    """The name of the action, as written in the scenario file."""
    random_faults: bool = False
    """Whether the step is a randomly generated fault instead of a handwritten one. By default, a run is inconclusive
    if any handwritten fault has no effect. Random faults make a run inconclusive only if none of them has an effect.
    """


ACTION_NAME = one_of_actions("an action", ACTIONS)


@dataclass(frozen=True, slots=True, kw_only=True)
class _StepKeys:
    """The YAML keys that every step of a scenario's script accepts, whatever its action."""

    id: Annotated[str, FieldKey("id", NAME)]
    do: Annotated[str, FieldKey("do", ACTION_NAME)]
    at_ns: Annotated[int | None, FieldKey("at", DURATION)] = None
    after: Annotated[After | None, FieldKey("after", block_of(After, "after"))] = None
    when: Annotated[When | None, FieldKey("when", block_of(When, "when"))] = None


def _read_step(node: Node) -> Step:
    if not isinstance(node, YamlMapping):
        node.reject("a step: a mapping with id, at, after or when, and do")
    if "do" not in node.entries:
        node.position.reject(f"step needs the key 'do': {ACTION_NAME.expected}")
    action_name = ACTION_NAME.read(node.entries["do"])
    action_type = ACTIONS[action_name]
    common = parse_block(node, _StepKeys, description=f"step with do: {action_name}", extra_keys=keys_of(action_type))
    action = parse_block(node, action_type, description=f"step with do: {action_name}", extra_keys=keys_of(_StepKeys))
    triggers: list[Trigger] = [trigger for trigger in (common.after, common.when) if trigger is not None]
    if common.at_ns is not None:
        triggers.append(At(at_ns=common.at_ns))
    if len(triggers) != 1:
        node.position.reject(
            f"a step needs exactly one of the keys at, after and when; this one has {len(triggers) or 'none'} of them"
        )
    return Step(id=common.id, trigger=triggers[0], action=action, action_name=action_name)


def _schema() -> Mapping[str, Any]:
    """Return a schema with one variant per action, because the action determines the allowed keys."""
    actions = {name: ACTIONS[as_action(name)] for name in with_synonyms(ACTIONS)}
    variants = variant_schemas("do", actions, _StepKeys)
    return {"anyOf": [{**variant, **exactly_one("at", "after", "when")} for variant in variants]}


SCRIPT = list_of(Parser("a step", _read_step, _schema))
