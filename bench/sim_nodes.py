"""The simulator's speed at 10 to 10,000 nodes, in hops per second of wall time, with the trace hash on.

Nodes form identical groups of ten: a client with sixteen messages in flight, four instances of a first server, and five
of a second. All groups run at once, so only the size of the simulator's timer heap, links and registry changes. A hop
is one message arriving at a node.
"""

from __future__ import annotations

from statistics import median
from time import perf_counter

from bench.figures import Figure
from bench.processes import ask
from bench.servers import Bench

PAYLOAD_BYTES = 100
HOPS_PER_MESSAGE = 3
IN_FLIGHT = 16
GROUP, FIRST, SECOND = 10, 4, 5
"""The nodes per group, and the instances of its two servers. The remaining node is the client."""
MIN_HOPS_PER_S = 60_000
"""The target at every size."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    sizes, messages = ((10, 20), 200) if smoke else ((10, 100, 1_000, 10_000), 40_000)
    by_size = {
        size: [ask("bench.sim_nodes:hops", nodes=size, messages=messages) for _ in range(_rounds(rounds, size))]
        for size in sizes
    }
    medians = {size: median(hops) for size, hops in by_size.items()}
    formatted = ", ".join(f"{size:,}" for size in sizes)
    return Figure(
        bench="sim_nodes",
        unit=f"hops/s at {formatted} nodes",
        palm=medians[sizes[-1]],
        raw=None,
        ratio=None,
        target=f"at least {MIN_HOPS_PER_S} hops/s with the trace on, at every size",
        met=min(medians.values()) >= MIN_HOPS_PER_S,
        series=list(medians.values()),
        palm_rounds=by_size[sizes[-1]],
        more={
            "messages": messages,
            "payload_bytes": PAYLOAD_BYTES,
            "under_way_of_a_client": IN_FLIGHT,
            "rounds": {str(size): [float(f"{one:.4g}") for one in hops] for size, hops in by_size.items()},
        },
    )


def _rounds(rounds: int, nodes: int) -> int:
    """Limit the rounds at 10,000 nodes, which take half a minute to start."""
    return min(rounds, 2) if nodes >= 10_000 else rounds


def hops(nodes: int, messages: int) -> float:
    """Return the hops per second from the first message to the last result, after all connections are up."""
    from palm.testing.simulate import Simulation

    groups = nodes // GROUP
    with Simulation(seed=7) as sim:
        for group in range(groups):
            sim.serve(Bench, name=f"first-{group}", instances=FIRST)
            sim.serve(Bench, name=f"second-{group}", instances=SECOND)
        sim.run(1.0)
        clients = [sim.client(window=IN_FLIGHT) for _ in range(groups)]
        routes = [[f"first-{group}.echo", f"second-{group}.echo"] for group in range(groups)]
        for client, route in zip(clients, routes, strict=True):
            # Send a full window, to establish every connection that will be used.
            assert len(list(client.map([b"hello"] * IN_FLIGHT, route))) == IN_FLIGHT
        payloads = [b"%0*d" % (PAYLOAD_BYTES, number) for number in range(messages // groups)]
        begin = perf_counter()
        jobs = [client.map(payloads, route) for client, route in zip(clients, routes, strict=True)]
        taken = sum(1 for job in jobs for _ in job)
        seconds = perf_counter() - begin
    assert taken == len(payloads) * groups, f"got {taken} results for {messages} messages"
    return HOPS_PER_MESSAGE * taken / seconds
