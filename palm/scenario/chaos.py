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

    The attribute `action` holds the YAML for the fault's action, without an id or trigger. The attribute `duration_ns`
    is the fault's duration. If a second action is needed to end the fault, such as a restart after a crash, `undo`
    holds the YAML for that action.
    """

    action: str
    duration_ns: int = 0
    undo: str = ""


def _random_duration(random: Random, low_ms: int, high_ms: int) -> int:
    return random.randint(low_ms, high_ms) * MS


def _crash(random: Random, targets: FaultTargets) -> RandomFault:
    instance = random.choice(targets.instances)
    return RandomFault(
        f'do: crash, who: "{instance}"', _random_duration(random, 50, 8000), f'do: restart, who: "{instance}"'
    )


def _freeze(random: Random, targets: FaultTargets) -> RandomFault:
    duration_ns = _random_duration(random, 200, 9000)
    return RandomFault(
        f'do: freeze, who: "{random.choice(targets.instances)}", for: {duration_ns // MS}ms', duration_ns
    )


def _busy(random: Random, targets: FaultTargets) -> RandomFault:
    duration_ns = _random_duration(random, 500, 5000)
    return RandomFault(
        f'do: busy, who: "{random.choice(targets.instances)}", by: {random.randint(5, 80)}ms, '
        f"for: {duration_ns // MS}ms",
        duration_ns,
    )


def _drift(random: Random, targets: FaultTargets) -> RandomFault:
    duration_ns, ppm = _random_duration(random, 1000, 9000), random.choice((-300, 300))
    return RandomFault(
        f'do: drift, who: "{random.choice(targets.instances)}", ppm: {ppm}, for: {duration_ns // MS}ms', duration_ns
    )


def _jump(random: Random, targets: FaultTargets) -> RandomFault:
    return RandomFault(
        f'do: jump-clock, who: "{random.choice(targets.instances)}", by: {random.choice(("1h", "-1h", "90s"))}'
    )


def _expire(random: Random, targets: FaultTargets) -> RandomFault:
    return RandomFault(f'do: registry.expire, who: "{random.choice(targets.instances)}"')


def _link(random: Random, targets: FaultTargets) -> str:
    src, dst = random.sample(list(targets.ends), 2)
    return f'link: "{src} {random.choice(("->", "<->"))} {dst}"'


def _link_fault(name: str, max_ms: int, extra_keys: Callable[[Random], str] = lambda random: "") -> FaultGenerator:
    def generate(random: Random, targets: FaultTargets) -> RandomFault:
        duration_ns = _random_duration(random, 100, max_ms)
        return RandomFault(
            f"do: {name}, {_link(random, targets)}{extra_keys(random)}, for: {duration_ns // MS}ms", duration_ns
        )

    return generate


def _probability(random: Random) -> str:
    return f", chance: {random.randint(5, 60)}%"


def _rate(random: Random) -> str:
    return f", rate: {random.randint(2, 200)}KB/s"


def _drain(random: Random, targets: FaultTargets) -> RandomFault:
    instance = random.choice(targets.instances)
    return RandomFault(
        f'do: drain, who: "{instance}"', _random_duration(random, 50, 8000), f'do: restart, who: "{instance}"'
    )


def _reset(random: Random, targets: FaultTargets) -> RandomFault:
    return RandomFault(f"do: reset, {_link(random, targets)}")


def _registry_outage(name: str) -> FaultGenerator:
    def generate(random: Random, targets: FaultTargets) -> RandomFault:
        duration_ns = _random_duration(random, 500, 9000)
        return RandomFault(f"do: {name}, for: {duration_ns // MS}ms", duration_ns)

    return generate


def _lag(random: Random, targets: FaultTargets) -> RandomFault:
    duration_ns = _random_duration(random, 500, 9000)
    return RandomFault(f"do: registry.lag-watch, by: {random.randint(1, 9)}s, for: {duration_ns // MS}ms", duration_ns)


FaultGenerator = Callable[[Random, FaultTargets], RandomFault]

FAULT_GENERATORS: Mapping[str, FaultGenerator] = {
    "crash": _crash,
    "drain": _drain,
    "freeze": _freeze,
    "busy": _busy,
    "drift": _drift,
    "jump-clock": _jump,
    "cut": _link_fault("cut", 9000),
    "hold": _link_fault("hold", 4000),
    "slow": _link_fault("slow", 5000, lambda random: f", by: {random.randint(5, 300)}ms"),
    "lose": _link_fault("lose", 5000, _probability),
    "twice": _link_fault("twice", 5000, _probability),
    "shuffle": _link_fault("shuffle", 5000, _probability),
    "throttle": _link_fault("throttle", 5000, _rate),
    "reset": _reset,
    "registry.down": _registry_outage("registry.down"),
    "registry.lose-quorum": _registry_outage("registry.lose-quorum"),
    "registry.change-leader": lambda random, victims: RandomFault("do: registry.change-leader", 1500 * MS),
    "registry.expire": _expire,
    "registry.compact": lambda random, victims: RandomFault("do: registry.compact"),
    "registry.lag-watch": _lag,
    "registry.drop-watch": lambda random, victims: RandomFault("do: registry.drop-watch"),
    "disk-full": _registry_outage("disk-full"),
    "registry.unsure": lambda random, victims: RandomFault(f"do: registry.unsure, writes: {random.randint(1, 4)}"),
}


def _read_mix(node: Node) -> Mapping[str, int]:
    """Parse the relative weights of the kinds of random fault. For example, `{crash: 3, cut: 1}` makes a crash three
    times as likely as a network partition.
    """
    if not isinstance(node, YamlMapping) or not node.entries:
        node.reject(MIX.expected)
    for name, value in node.entries.items():
        if name not in FAULT_GENERATORS:
            hint = did_you_mean(name, FAULT_GENERATORS) or f"; choose from {', '.join(FAULT_GENERATORS)}"
            value.position.reject(f"{name!r:.80} is not an action that chaos can generate{hint}")
    return MappingProxyType({name: WEIGHT.read(value) for name, value in node.entries.items()})


MIX = Parser(
    "a mapping from actions to weights, such as {crash: 3, cut: 1}",
    _read_mix,
    lambda: {
        "type": "object",
        "properties": {name: dict(WEIGHT.schema()) for name in FAULT_GENERATORS},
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
