"""Parses a scenario's `chaos` block, which configures the kinds, number, timing and targets of randomly generated
faults.

The mapping `MENU` has a generator function for each kind of fault. Each random fault is generated as a line of YAML and
then parsed, so that a failing run can be saved as an ordinary scenario file.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from types import MappingProxyType
from typing import Annotated, Callable, Mapping, Sequence

from palm.errors import did_you_mean
from palm.scenario.forms import DURATION, FLAG, NAME, FieldKey, Form, block_of, list_of, whole
from palm.scenario.units import MS, S
from palm.scenario.yaml_strict import Node, YamlMapping

WEIGHT = whole(1, 1000)


@dataclass(frozen=True, slots=True)
class Victims:
    """The possible targets of random faults."""

    instances: Sequence[str]
    hosts: Sequence[str]
    ends: Sequence[str]
    """The names that can appear at either end of a network link: the hosts and the registry."""


@dataclass(frozen=True, slots=True)
class Drawn:
    """A randomly generated fault, as YAML text for a scenario's script.

    The attribute `keys` holds the YAML for the fault's action, without an id or trigger. The attribute `lasts_ns` is
    the fault's duration. If a second action is needed to end the fault, such as a restart after a crash, `undo` holds
    the YAML for that action.
    """

    keys: str
    lasts_ns: int = 0
    undo: str = ""


def _ms(random: Random, low_ms: int, high_ms: int) -> int:
    return random.randint(low_ms, high_ms) * MS


def _crash(random: Random, victims: Victims) -> Drawn:
    who = random.choice(victims.instances)
    return Drawn(f'do: crash, who: "{who}"', _ms(random, 50, 8000), f'do: restart, who: "{who}"')


def _freeze(random: Random, victims: Victims) -> Drawn:
    lasts = _ms(random, 200, 9000)
    return Drawn(f'do: freeze, who: "{random.choice(victims.instances)}", for: {lasts // MS}ms', lasts)


def _busy(random: Random, victims: Victims) -> Drawn:
    lasts = _ms(random, 500, 5000)
    return Drawn(
        f'do: busy, who: "{random.choice(victims.instances)}", by: {random.randint(5, 80)}ms, for: {lasts // MS}ms',
        lasts,
    )


def _drift(random: Random, victims: Victims) -> Drawn:
    lasts, ppm = _ms(random, 1000, 9000), random.choice((-300, 300))
    return Drawn(f'do: drift, who: "{random.choice(victims.instances)}", ppm: {ppm}, for: {lasts // MS}ms', lasts)


def _jump(random: Random, victims: Victims) -> Drawn:
    return Drawn(
        f'do: jump-clock, who: "{random.choice(victims.instances)}", by: {random.choice(("1h", "-1h", "90s"))}'
    )


def _expire(random: Random, victims: Victims) -> Drawn:
    return Drawn(f'do: registry.expire, who: "{random.choice(victims.instances)}"')


def _link(random: Random, victims: Victims) -> str:
    here, there = random.sample(list(victims.ends), 2)
    return f'link: "{here} {random.choice(("->", "<->"))} {there}"'


def _on_link(name: str, longest_ms: int, more: Callable[[Random], str] = lambda random: "") -> Draw:
    def draw(random: Random, victims: Victims) -> Drawn:
        lasts = _ms(random, 100, longest_ms)
        return Drawn(f"do: {name}, {_link(random, victims)}{more(random)}, for: {lasts // MS}ms", lasts)

    return draw


def _chance(random: Random) -> str:
    return f", chance: {random.randint(5, 60)}%"


def _rate(random: Random) -> str:
    return f", rate: {random.randint(2, 200)}KB/s"


def _drain(random: Random, victims: Victims) -> Drawn:
    who = random.choice(victims.instances)
    return Drawn(f'do: drain, who: "{who}"', _ms(random, 50, 8000), f'do: restart, who: "{who}"')


def _reset(random: Random, victims: Victims) -> Drawn:
    return Drawn(f"do: reset, {_link(random, victims)}")


def _registry_away(name: str) -> Draw:
    def draw(random: Random, victims: Victims) -> Drawn:
        lasts = _ms(random, 500, 9000)
        return Drawn(f"do: {name}, for: {lasts // MS}ms", lasts)

    return draw


def _lag(random: Random, victims: Victims) -> Drawn:
    lasts = _ms(random, 500, 9000)
    return Drawn(f"do: registry.lag-watch, by: {random.randint(1, 9)}s, for: {lasts // MS}ms", lasts)


Draw = Callable[[Random, Victims], Drawn]

MENU: Mapping[str, Draw] = {
    "crash": _crash,
    "drain": _drain,
    "freeze": _freeze,
    "busy": _busy,
    "drift": _drift,
    "jump-clock": _jump,
    "cut": _on_link("cut", 9000),
    "hold": _on_link("hold", 4000),
    "slow": _on_link("slow", 5000, lambda random: f", by: {random.randint(5, 300)}ms"),
    "lose": _on_link("lose", 5000, _chance),
    "twice": _on_link("twice", 5000, _chance),
    "shuffle": _on_link("shuffle", 5000, _chance),
    "throttle": _on_link("throttle", 5000, _rate),
    "reset": _reset,
    "registry.down": _registry_away("registry.down"),
    "registry.lose-quorum": _registry_away("registry.lose-quorum"),
    "registry.change-leader": lambda random, victims: Drawn("do: registry.change-leader", 1500 * MS),
    "registry.expire": _expire,
    "registry.compact": lambda random, victims: Drawn("do: registry.compact"),
    "registry.lag-watch": _lag,
    "registry.drop-watch": lambda random, victims: Drawn("do: registry.drop-watch"),
    "disk-full": _registry_away("disk-full"),
    "registry.unsure": lambda random, victims: Drawn(f"do: registry.unsure, writes: {random.randint(1, 4)}"),
}


def _mix(node: Node) -> Mapping[str, int]:
    """Parse the relative weights of the kinds of random fault. For example, `{crash: 3, cut: 1}` makes a crash three
    times as likely as a network partition.
    """
    if not isinstance(node, YamlMapping) or not node.entries:
        node.refuse(MIX.expected)
    for name, value in node.entries.items():
        if name not in MENU:
            hint = did_you_mean(name, MENU) or f"; there are {', '.join(MENU)}"
            value.place.refuse(f"{name!r:.80} is not an action that chaos can generate{hint}")
    return MappingProxyType({name: WEIGHT.read(value) for name, value in node.entries.items()})


MIX = Form(
    "a mapping from actions to weights, as {crash: 3, cut: 1}",
    _mix,
    lambda: {
        "type": "object",
        "properties": {name: dict(WEIGHT.schema()) for name in MENU},
        "additionalProperties": False,
        "minProperties": 1,
    },
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """Limits on the number and spacing of random faults."""

    at_once: Annotated[int, FieldKey("at-once", whole(1, 100))] = 2
    """How many faults may be active at one time."""
    total: Annotated[int, FieldKey("total", whole(1, 1000))] = 8
    gap_ns: Annotated[int, FieldKey("gap", DURATION)] = S
    """The minimum time between the starts of two faults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Chaos:
    """Settings for faults that are generated from the random seed and injected in addition to a scenario's scripted
    faults.
    """

    mix: Annotated[Mapping[str, int], FieldKey("mix", MIX)]
    """The kinds of fault to choose from, with their weights."""
    swarm: Annotated[bool, FieldKey("swarm", FLAG)] = True
    """Whether each seed uses only a random subset of the fault kinds (swarm testing). Varying the subset finds more
    bugs, because one kind of fault can mask a bug that another kind would reveal.
    """
    budget: Annotated[Budget, FieldKey("budget", block_of(Budget, "budget"))] = Budget()
    until_ns: Annotated[int, FieldKey("until", DURATION)]
    """The latest time at which a random fault may start."""
    spare: Annotated[tuple[str, ...], FieldKey("spare", list_of(NAME))] = ()
    """The names of the hosts and servers that are exempt from random faults. Exempting a host also exempts its network
    links, and the name `registry` exempts etcd.
    """


CHAOS = block_of(Chaos, "chaos")
