"""Runs a case in the simulator, and checks that results match the model, the ledger is exact and nothing leaks."""

from __future__ import annotations

import time
from collections import Counter
from itertools import combinations
from typing import Callable, Iterable, Iterator

from palm import DeadLettered, PalmError
from palm.sim.network import Ends, Lose, Shuffle, Twice
from palm.testing.simulate import Simulation, simulate
from tests.system.case import Case, Fault, job_by_stages, results_of, text_of
from tests.system.kinds import KINDS, Transfers

TIMEOUT_S = 600
"""A timeout in simulated time, far beyond the cost of any fault here."""
TAIL_S = 14
"""The time for leases, campaigns and a job's final messages to end."""


def run_case(case: Case, inspect: Callable[[Simulation], None] = lambda sim: None) -> str:
    """Run the case and return its trace hash. A violation raises AssertionError or the client's exception.

    `inspect` is called with the simulation when the run ends, even if it failed.
    """
    first, *others = case.servers()
    with simulate(
        KINDS[first].make, name=first, instances=case.instances, seed=case.seed, service_s=case.service_s
    ) as sim:
        for name in others:
            sim.serve(KINDS[name].make, name=name, instances=case.instances, service_s=case.service_s)
        try:
            run(case, sim)
        finally:
            inspect(sim)
        return sim.trace_hash


def run(case: Case, sim: Simulation) -> None:
    clients = [sim.client(timeout=TIMEOUT_S, window=case.window) for _ in range(case.clients)]
    for client in clients:
        client.connect()  # connecting needs the registry
    began = sim.now
    Transfers.is_enabled, Transfers.unfinished = case.is_graceful(), 0
    for fault in (one for each in case.faults for one in instance_faults(case, each)):
        sim.at(began + fault.at_s, lambda fault=fault: inject(sim, fault))  # type: ignore[misc]  # bound now
    route = text_of(case.route)
    jobs = [client.job(paced_payloads(case), route, ordered=case.ordered, errors="yield") for client in clients]
    streams = [client.submit(job) for client, job in zip(clients, jobs, strict=True)]
    for job, stream in zip(jobs, streams, strict=True):
        check_results(case, list(stream), tuple(job.ledger))
    healed = began + max((fault.at_s + fault.for_s for fault in case.faults), default=0.0)
    sim.run(max(0.0, healed - sim.now) + TAIL_S)
    assert sim.left_open() == []
    assert not Transfers.unfinished, "a function lost its store in a graceful stop"


def instance_faults(case: Case, fault: Fault) -> list[Fault]:
    if fault.kind != "stop":
        return [fault]
    return [fault._replace(kind="drain", target=f"{fault.target}[{index}]") for index in range(case.instances)]


def paced_payloads(case: Case) -> Iterator[bytes]:
    for payload in case.payloads():
        yield payload
        time.sleep(case.pause_s)  # simulated, like all user code here


def check_results(case: Case, got: list[bytes | PalmError], ledger: tuple[int, ...]) -> None:
    failures = [result for result in got if isinstance(result, PalmError)]
    dead = [failure.sequence for failure in failures if isinstance(failure, DeadLettered) and case.may_dead_letter()]
    assert len(dead) == len(failures), f"failed: {failures}"
    assert ledger == (case.messages, case.messages - len(dead), 0, 0, len(dead), 0), f"the ledger is {ledger}"
    payloads = [None if number in dead else payload for number, payload in enumerate(case.payloads())]
    *_, messages = job_by_stages(case.route, payloads)
    results = [result for result in got if isinstance(result, bytes)]
    # The dead letter of a reduction's result has no sequence number, so it may be any of the results.
    candidates = [results_of(kept) for kept in combinations(messages, len(messages) - dead.count(None))]
    expected = min(candidates, key=lambda candidate: (Counter(results) != Counter(candidate), results != candidate))
    lost, made = Counter(expected) - Counter(results), Counter(results) - Counter(expected)
    assert not lost and not made, f"lost {short(lost.elements())}, unexpected {short(made.elements())}"
    assert results == expected or not case.ordered, f"out of order: {short(results)}, not {short(expected)}"


def short(results: Iterable[bytes]) -> list[bytes]:
    return [result if len(result) < 80 else result[:40] + b"..." + result[-30:] for result in results]


def inject(sim: Simulation, fault: Fault) -> None:
    target, for_s = fault.target, fault.for_s
    match fault.kind:
        case "cut":
            sim.cut(f"{target} <-> *", for_s)
        case "mute":
            sim.cut(f"{target} -> *", for_s)
        case "orphan":
            sim.cut(f"{target} <-> registry", for_s)
        case "noise":
            network = sim.cluster.world.network
            for action in (Lose(0.05), Twice(0.05), Shuffle(0.05)):
                rule = network.add_rule(Ends.parse("* <-> *"), action)
                sim.at(sim.now + for_s, lambda rule=rule: sim.heal(rule))  # type: ignore[misc]  # bound now
        case "outage":
            sim.registry_down(for_s)
        case "freeze":
            sim.freeze(target, for_s)
        case "crash" | "drain":
            (sim.crash if fault.kind == "crash" else sim.drain)(target)
            sim.at(sim.now + for_s, lambda: restart(sim, target))


def restart(sim: Simulation, target: str) -> None:
    # Limit in docs/store.md: "If all replicas have crashed and been gone for 10 s, the store starts again empty."
    Transfers.is_enabled = False
    sim.restart(target)
