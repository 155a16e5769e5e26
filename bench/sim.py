"""The simulator's speed on a route of two servers, in hops per second of wall time.

A hop is one message arriving at a node: client to server, server to server, or server to client. As always, the network
carries real encoded frames and the trace hash is on.
"""

from __future__ import annotations

from statistics import median
from time import perf_counter

from bench.figures import Figure
from bench.processes import ask
from bench.servers import Bench

PAYLOAD_BYTES = 100
HOPS_PER_MESSAGE = 3
MIN_HOPS_PER_S = 60_000


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages = 200 if smoke else 50_000
    hops_per_s = [ask("bench.sim:stream", messages=messages) for _ in range(rounds)]
    return Figure(
        bench="sim",
        unit="hops/s",
        palm=median(hops_per_s),
        raw=None,
        ratio=None,
        target=f"at least {MIN_HOPS_PER_S} hops/s with the trace on",
        met=median(hops_per_s) >= MIN_HOPS_PER_S,
        palm_rounds=hops_per_s,
        more={"messages": messages, "payload_bytes": PAYLOAD_BYTES},
    )


def stream(messages: int) -> float:
    """Return the hops per second with the default window."""
    from palm.testing import simulate

    with simulate(Bench, name="first", seed=7) as sim:
        sim.serve(Bench, name="second")
        client = sim.client()
        list(client.map([b"hello"], "first.echo"))
        payloads = [b"%0*d" % (PAYLOAD_BYTES, number) for number in range(messages)]
        begin = perf_counter()
        taken = sum(1 for _ in client.map(payloads, ["first.echo", "second.echo"]))
        seconds = perf_counter() - begin
    assert taken == messages, f"got {taken} results for {messages} messages"
    return HOPS_PER_MESSAGE * messages / seconds
