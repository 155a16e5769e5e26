"""Parses a scenario's `chaos` block, which configures the kinds, number, timing and targets of randomly generated
faults.

The mapping `FAULT_GENERATORS` has a generator function for each kind of fault. Each random fault is generated as a line
of YAML and then parsed. Because the faults exist as YAML, a failing run can be saved as an ordinary scenario file.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from types import MappingProxyType
from typing import Annotated, Callable, Mapping, Sequence

from palm.errors import did_you_mean
from palm.scenario.fault_names import as_action, with_synonyms
from palm.scenario.parsers import DURATION, FLAG, NAME, FieldKey, Parser, block_of, integer, list_of
from palm.scenario.units import MS, S
from palm.scenario.yaml_strict import Node, YamlMapping

WEIGHT = integer(1, 1000)


@dataclass(frozen=True, slots=True)
class FaultTargets:
    """The possible targets of random faults."""

    instances: Sequence[str]
    ends: Sequence[str]
    """The names that can appear at either end of a network link: the hosts and the registry."""


@dataclass(frozen=True, slots=True)
class RandomFault:
    """A randomly generated fault, as YAML text for a scenario's script.

    The attribute `keys` holds the settings of the fault's action, such as `for: 2s`. The attribute `duration_ns`
    is the fault's duration. If a second action is needed to end the fault, such as a restart after a crash, `undo`
    holds the YAML for that action.
    """

    keys: Sequence[str]
    duration_ns: int = 0
    undo: str = ""


KeyGenerator = Callable[[Random, FaultTargets], str]
FaultGenerator = Callable[[Random, FaultTargets], RandomFault]


def _instant(*keys: KeyGenerator, duration_ms: int = 0) -> FaultGenerator:
    """Return a generator of faults without the key `for`. `duration_ms` is how long they take to end by themselves."""
    return lambda random, targets: RandomFault([key(random, targets) for key in keys], duration_ms * MS)


def _lasting(low_ms: int, high_ms: int, *keys: KeyGenerator) -> FaultGenerator:
    def generate(random: Random, targets: FaultTargets) -> RandomFault:
        duration_ms = random.randint(low_ms, high_ms)
        return RandomFault([*(key(random, targets) for key in keys), f"for: {duration_ms}ms"], duration_ms * MS)

    return generate


def _until_restart(random: Random, targets: FaultTargets) -> RandomFault:
    who = _who(random, targets)
    return RandomFault([who], random.randint(50, 8000) * MS, f"do: restart, {who}")


def _who(random: Random, targets: FaultTargets) -> str:
    return f'who: "{random.choice(targets.instances)}"'


def _link(random: Random, targets: FaultTargets) -> str:
    src, dst = random.sample(list(targets.ends), 2)
    return f'link: "{src} {random.choice(("->", "<->"))} {dst}"'


def _drift(random: Random, targets: FaultTargets) -> str:
    ppm = random.choice((-300, 300))
    return f"{_who(random, targets)}, ppm: {ppm}"


def _number(template: str, low: int, high: int) -> KeyGenerator:
    return lambda random, _: template.format(random.randint(low, high))


_CHANCE = _number("chance: {}%", 5, 60)

# Changing the order of the random draws would change the faults of every pinned seed.
FAULT_GENERATORS: Mapping[str, FaultGenerator] = {
    "crash": _until_restart,
    "drain": _until_restart,
    "freeze": _lasting(200, 9000, _who),
    "busy": _lasting(500, 5000, _who, _number("by: {}ms", 5, 80)),
    "drift": _lasting(1000, 9000, _drift),
    "jump-clock": _instant(_who, lambda random, _: f"by: {random.choice(('1h', '-1h', '90s'))}"),
    "cut": _lasting(100, 9000, _link),
    "hold": _lasting(100, 4000, _link),
    "slow": _lasting(100, 5000, _link, _number("by: {}ms", 5, 300)),
    "lose": _lasting(100, 5000, _link, _CHANCE),
    "twice": _lasting(100, 5000, _link, _CHANCE),
    "shuffle": _lasting(100, 5000, _link, _CHANCE),
    "throttle": _lasting(100, 5000, _link, _number("rate: {}KB/s", 2, 200)),
    "reset": _instant(_link),
    "registry.down": _lasting(500, 9000),
    "registry.lose-quorum": _lasting(500, 9000),
    "registry.change-leader": _instant(duration_ms=1500),
    "registry.expire": _instant(_who),
    "registry.compact": _instant(),
    "registry.lag-watch": _lasting(500, 9000, _number("by: {}s", 1, 9)),
    "registry.drop-watch": _instant(),
    "disk-full": _lasting(500, 9000),
    "registry.unsure": _instant(_number("writes: {}", 1, 4)),
}


def _read_mix(node: Node) -> Mapping[str, int]:
    """Parse the relative weights of the kinds of random fault. For example, `{crash: 3, cut: 1}` makes a crash three
    times as likely as a network partition.
    """
    if not isinstance(node, YamlMapping) or not node.entries:
        node.reject(MIX.expected)
    for name, value in node.entries.items():
        action = as_action(name)
        if action != name and action in node.entries:
            value.position.reject(f"{name} and {action} are the same fault; keep one of them")
        if action not in FAULT_GENERATORS:
            hint = did_you_mean(name, FAULT_GENERATORS) or f"; choose from {', '.join(FAULT_GENERATORS)}"
            value.position.reject(f"{name!r:.80} is not an action that chaos can generate{hint}")
    return MappingProxyType({as_action(name): WEIGHT.read(value) for name, value in node.entries.items()})


MIX = Parser(
    "a mapping from actions to weights, such as {crash: 3, cut: 1}",
    _read_mix,
    lambda: {
        "type": "object",
        "properties": {name: dict(WEIGHT.schema()) for name in with_synonyms(FAULT_GENERATORS)},
        "additionalProperties": False,
        "minProperties": 1,
    },
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """Limits on the number and spacing of random faults."""

    max_concurrent: Annotated[int, FieldKey("at-once", integer(1, 100))] = 2
    """How many faults may be active at one time."""
    total: Annotated[int, FieldKey("total", integer(1, 1000))] = 8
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
    exempt: Annotated[tuple[str, ...], FieldKey("spare", list_of(NAME))] = ()
    """The names of the hosts and servers that are exempt from random faults. Exempting a host also exempts its network
    links, and the name `registry` exempts etcd.
    """


CHAOS = block_of(Chaos, "chaos")
