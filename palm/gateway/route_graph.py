"""Builds the dashboard's graph of the functions in active routes, and marks the bottleneck of each route."""

from __future__ import annotations

from collections import Counter
from typing import Any, Mapping, Sequence

from palm.core.route import Stage
from palm.runtime.client.activity import FunctionRate
from palm.runtime.client.causes import retrying_functions
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.runtime.client.route_text import edges_in, stages_in
from palm.runtime.client.running_jobs import RunningJob

MAX_ROUTES = 30
IN_USE_S = 60.0

MIN_QUEUE_LENGTH = 0.5
"""A function counts as a bottleneck if at least this many messages wait for it on average."""

_IDLE = FunctionRate("", "", in_flight=0, rate=None, errors=None, queue_ms=None, p50_ms=None, p99_ms=None)


def route_graph(observation: Observation, totals: ClusterTotals, jobs: Sequence[RunningJob]) -> dict[str, Any]:
    """Return the graph's `nodes` and `edges` as JSON values.

    Each node has a `column` number for the layout, chosen so that edges point to the right unless routes form a cycle.
    An edge of kind "call" represents calls that a server function makes to another server.
    """
    routes = list(dict.fromkeys([*(running.job.route for running in jobs), *totals.recent_routes(IN_USE_S)]))
    routes = [route for route in routes[:MAX_ROUTES] if stages_in(route)]
    backlog = observation.backlog()
    stages = list(dict.fromkeys(stage for route in routes for stage in stages_in(route)))
    rates = dict.fromkeys(stages, _IDLE) | {Stage(rate.server, rate.function): rate for rate in totals.activity.rates()}
    instances = Counter(
        stage
        for status in observation.instances
        for stage in stages
        if stage.server == status.instance.server and status.can_run(stage.function)
    )
    edges = {edge: "results" for route in routes for edge in edges_in(route) if edge[0] != edge[1]}
    named = {str(stage): stage for stage in stages}
    for record in (view.record for view in observation.clients.values()):
        for function, name in record.calls:
            caller, callee = named.get(f"{record.server}.{function}"), named.get(name)
            if caller is not None and callee is not None and caller != callee:
                edges.setdefault((caller, callee), "call")
    slowest = {_bottleneck(stages_in(route), rates, instances, backlog) for route in routes}
    calls = [edge for edge, kind in edges.items() if kind == "call"]
    # Do not mark a function without edges as a bottleneck, because it is the only function of its route.
    connected = {stage for edge in edges for stage in edge}
    bottlenecks = {_follow_calls(stage, calls, rates, backlog) for stage in slowest if stage in connected}
    retrying = {stage for stage, retries in retrying_functions(observation.instances).items() if retries.is_repeated}
    columns = _columns(stages, list(edges))
    nodes = [
        {
            "id": str(stage),
            "column": columns[stage],
            "instances": instances[stage],
            "backlog": _backlog_of(stage, stages, jobs, backlog),
            "retrying": stage in retrying,
            "bottleneck": stage in bottlenecks,
        }
        for stage in stages
    ]
    return {"nodes": nodes, "edges": [{"from": str(a), "to": str(b), "kind": kind} for (a, b), kind in edges.items()]}


def _bottleneck(
    stages: list[Stage], rates: Mapping[Stage, FunctionRate], instances: Counter[Stage], backlog: Mapping[str, int]
) -> Stage | None:
    """Return the route's stage with the longest queue. If messages are waiting only in clients, return the stage whose
    instances are the busiest.

    Returns None if no message is waiting. Also returns None if a server has no instance, because the graph already
    highlights that problem.
    """
    if not all(instances[stage] for stage in stages):
        return None
    longest_queue = max(stages, key=lambda stage: _queued(rates[stage]))
    if _queued(rates[longest_queue]) >= MIN_QUEUE_LENGTH:
        return longest_queue
    busiest = max(stages, key=lambda stage: _running(rates[stage]) / instances[stage])
    is_saturated = _running(rates[busiest]) / instances[busiest] >= 0.8
    return busiest if is_saturated and backlog.get(busiest.server) else None


def _follow_calls(
    stage: Stage, calls: list[tuple[Stage, Stage]], rates: Mapping[Stage, FunctionRate], backlog: Mapping[str, int]
) -> Stage:
    """Follow nested calls to the real bottleneck. If a function spends most of its time waiting for another function,
    that other function is the bottleneck.
    """
    for _ in calls:  # bounded, because calls may form a cycle
        pending = {
            callee: _queued(rates[callee]) + _running(rates[callee]) + backlog.get(callee.server, 0)
            for caller, callee in calls
            if caller == stage
        }
        callee = max(pending, key=pending.__getitem__, default=None)
        running = _running(rates[stage]) if rates[stage].rate else 0.0  # unknown during a stall
        if callee is None or pending[callee] <= running / 2:
            break
        stage = callee
    return stage


def _backlog_of(stage: Stage, stages: list[Stage], jobs: Sequence[RunningJob], backlog: Mapping[str, int]) -> int:
    """Return the number of messages waiting for one function.

    Clients report their backlog per server rather than per function. If several functions of one server are in use, the
    backlog of one function is therefore computed as the sum of the backlogs of the jobs that call it.
    """
    if sum(other.server == stage.server for other in stages) == 1:
        return backlog.get(stage.server, 0)
    return sum(running.job.backlog for running in jobs if stage in stages_in(running.job.route))


def _queued(rate: FunctionRate) -> float:
    """Estimate the function's average queue length by Little's law. If no message has finished recently, assume that
    one message is running and all the others are queued.
    """
    return rate.rate * (rate.queue_ms or 0) / 1e3 if rate.rate else max(0, rate.in_flight - 1)


def _running(rate: FunctionRate) -> float:
    return rate.rate * (rate.run_ms or 0) / 1e3 if rate.rate else rate.in_flight


def _columns(stages: list[Stage], edges: list[tuple[Stage, Stage]]) -> dict[Stage, int]:
    """Assign each stage to a column of the dashboard's graph. A stage is placed to the right of every stage that sends
    messages to it. Edges that would form a cycle are ignored.
    """
    senders: dict[Stage, list[Stage]] = {stage: [] for stage in stages}
    for sender, receiver in edges:
        senders[receiver].append(sender)
    columns: dict[Stage, int] = {}
    while senders:
        ready = [
            stage
            for stage, predecessors in senders.items()
            if all(predecessor in columns for predecessor in predecessors)
        ]
        for stage in ready or [next(iter(senders))]:
            sender_columns = [columns[sender] for sender in senders.pop(stage) if sender in columns]
            columns[stage] = 1 + max(sender_columns, default=-1)
    return columns
