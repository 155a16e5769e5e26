"""Generates the random faults that a scenario's `chaos` block asks for, as lines of YAML for the scenario's script.

Each fault has its own stream of random numbers, so reducing the number of faults does not change the remaining ones.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Sequence

from palm.scenario import yaml_strict
from palm.scenario.chaos import FAULT_GENERATORS, Chaos, FaultTargets
from palm.scenario.document import read, write
from palm.scenario.scenario import Scenario
from palm.scenario.script import SCRIPT
from palm.scenario.targets import REGISTRY
from palm.scenario.units import MS
from palm.scenario.world import WorldBlock
from palm.sim.draws import DrawKey

PREFIX = "chaos-"
EARLIEST_START_NS = 500 * MS
"""The earliest time at which a random fault may start. The initial period without faults gives the cluster time to
start up.
"""


def with_chaos(scenario: Scenario, seed: int) -> tuple[Scenario, tuple[str, ...]]:
    """Generate the random faults for one seed, and return two values: the scenario with those faults added, and the
    YAML lines that describe the faults.

    A scenario that does not configure random faults (has no `chaos` block) is returned unchanged.
    """
    if scenario.chaos is None:
        return scenario, ()
    lines = generate_faults(scenario.chaos, scenario.world, seed, _short_load_size(scenario, scenario.chaos))
    steps = SCRIPT.read(yaml_strict.parse("\n".join(lines), f"chaos of seed {seed}")) if lines else ()
    return replace(scenario, script=(*scenario.script, *(replace(step, random_faults=True) for step in steps))), lines


def generate_faults(chaos: Chaos, world: WorldBlock, seed: int, short_load: int = 0) -> tuple[str, ...]:
    """Generate random faults as YAML lines, within the limits that `chaos` sets on their number, spacing and overlap.

    Faults normally start at fixed times, so short jobs could finish before most faults begin. To make faults start
    while short jobs are still running, pass the total number of messages in those jobs as `short_load`. If `short_load`
    is nonzero, the first fault starts while a randomly chosen message is being handled, and the other faults are timed
    relative to the first.
    """
    targets = _fault_targets(chaos, world)
    mix = _choose_fault_kinds(chaos, DrawKey(seed, "chaos/swarm").random(0))
    lines: list[str] = []
    ends: list[int] = []
    start = first_start = EARLIEST_START_NS
    for number in range(chaos.budget.total):
        random = DrawKey(seed, "chaos/fault").random(number)
        slot_ns = max(1, (chaos.until_ns - EARLIEST_START_NS) // chaos.budget.total)
        start += max(chaos.budget.gap_ns, random.randrange(2 * slot_ns))
        active = sorted(end for end in ends if end > start)
        if len(active) >= chaos.budget.max_concurrent:
            start = active[-chaos.budget.max_concurrent]
        if start >= chaos.until_ns:
            break
        [kind] = random.choices(list(mix), list(mix.values()))
        hits_busy_instance = short_load and number == 0 and not chaos.exempt
        fault = FAULT_GENERATORS[kind](random, replace(targets, instances=["that"]) if hits_busy_instance else targets)
        ends.append(start + fault.duration_ns)
        trigger = f"at: {start // MS}ms"
        if short_load and number == 0:
            first_start, trigger = start, f"when: {{event: handling, nth: {random.randint(1, short_load)}}}"
        elif short_load:
            trigger = f"after: {{step: {PREFIX}0, plus: {(start - first_start) // MS}ms}}"
        name = f"{PREFIX}{number}"
        lines.append(f"- {{{', '.join([f'id: {name}', trigger, f'do: {kind}', *fault.keys])}}}")
        if fault.undo:
            undo = fault.undo.replace('"that"', f'"step:{name}"')
            lines.append(f"- {{id: {name}-over, after: {{step: {name}, plus: {fault.duration_ns // MS}ms}}, {undo}}}")
    return tuple(lines)


def _short_load_size(scenario: Scenario, chaos: Chaos) -> int:
    """Return the total number of messages in the scenario's jobs if those jobs are so short that they would finish
    before most random faults begin. For longer jobs, return 0.
    """
    ends = [0]
    for job in scenario.load:
        servers = [
            scenario.world.servers[stage.server] for stage in job.route if stage.server in scenario.world.servers
        ]
        per_message_ns = max((server.service.sample(0.5) // len(server.machines) for server in servers), default=0)
        paced_ns = 0 if job.rate is None else job.rate.due_ns(job.messages.count)
        ends.append(job.start_ns + max(paced_ns, per_message_ns * job.messages.count))
    is_short = (
        max(ends) < chaos.until_ns // 2
        and not (scenario.stores or scenario.programs)
        and not any(job.start_ns for job in scenario.load)
    )
    return sum(job.messages.count for job in scenario.load) if is_short else 0


def _fault_targets(chaos: Chaos, world: WorldBlock) -> FaultTargets:
    hosts = [host for host in world.hosts if host not in chaos.exempt]
    instances = [
        f"{name}[{index}]"
        for name, server in world.servers.items()
        if name not in chaos.exempt
        for index, host_name in enumerate(server.machines)
        if host_name not in chaos.exempt
    ]
    return FaultTargets(instances, [*hosts, *([] if REGISTRY in chaos.exempt else [REGISTRY])])


def _choose_fault_kinds(chaos: Chaos, random: Random) -> dict[str, int]:
    """Randomly select about half of the configured fault kinds, and at least one, for use in this run."""
    chosen = {name: weight for name, weight in chaos.mix.items() if not chaos.swarm or random.random() < 0.5}
    return chosen or dict([random.choice(list(chaos.mix.items()))])


def as_plain_script(text: str, lines: Sequence[str]) -> str:
    """Return the scenario's text with its random-fault settings (`chaos`) replaced by the faults that were actually
    generated.
    """
    tree = read(text, "scenario")
    generated = read("\n".join(["script:", *lines]), "generated faults")["script"]
    rest = {key: value for key, value in tree.items() if key not in ("chaos", "script", "expect")}
    return write({**rest, "script": [*tree.get("script", []), *generated], "expect": tree.get("expect", {})})
