"""A failed call is `definite` if it never left its client, and is not if its function may have run."""

from __future__ import annotations

import asyncio
import os
import time

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import palm
from palm.gateway.problems import status_of
from palm.sim.connections import Connection
from palm.sim.network import Pipe
from palm.testing import Simulation
from tests.support.rare_states import reach

STARTED: list[bytes] = []


class Older(palm.RegisteredServer):
    def price(self, payload):
        return payload


class Shop(Older):
    def stock(self, payload):
        STARTED.append(payload)
        time.sleep(float(payload.split()[-1]))
        return payload


FAULTS = {
    "none": lambda sim: None,
    "stop": lambda sim: sim.drain("shop[0]"),
    "crash": lambda sim: sim.crash("shop[0]"),
    "freeze": lambda sim: sim.freeze("shop[0]", 60),
    "cut": lambda sim: sim.cut("web <-> shop[0]", 60),
    "rollback": lambda sim: sim.upgrade("shop", Older, interval_s=0.1),
    "registry": lambda sim: sim.registry_down(60),
}


@pytest.mark.reaches(
    *(f"unsent {name}" for name in ("NoSuchServer", "WaitTimeout", "DeadlineExpired", "JobCancelled")),
    "sent and lost",
    "function gone",
    "connecting",
)
@settings(max_examples=1000 if os.environ.get("PALM_ALL_EXAMPLES") else 60)
@example(True, ["shop.stock"], "rollback", 8, [0], {"timeout": 1}, False)
@example(True, ["shop.stock"], "rollback", 8, [0], {"deadline": 1}, False)
@example(False, ["shop.stock"], "freeze", 0, [0], {"timeout": 1}, False)
@example(True, ["shop.stock"], "rollback", 8, [0], {"timeout": 6}, True)
@example(True, ["shop.stock"], "stop", 8, [0], {"timeout": 1}, False)
@example(True, ["shop.stock"], "cut", 8, [0], {"deadline": 1}, False)
@example(True, ["shop.stock"], "freeze", 0, [0], {"timeout": 1}, False)
@given(
    is_warm=st.sampled_from([True, True, False]),
    route=st.sampled_from([["shop.stock"], ["shop.stock", "shop.price"]]),
    fault=st.sampled_from(list(FAULTS)),
    fault_lead_s=st.sampled_from([0, 1, 8]),
    seconds=st.lists(st.sampled_from([0, 9]), min_size=1, max_size=5),
    limit=st.sampled_from([{"timeout": 1}, {"timeout": 6}, {"deadline": 1}]),
    closes=st.sampled_from([False, False, True]),
)
def test_error_is_definite_if_the_call_was_never_sent(is_warm, route, fault, fault_lead_s, seconds, limit, closes):
    payloads = [b"call number %d takes %d" % pair for pair in enumerate(seconds)]
    traffic, send = bytearray(), Pipe.send
    held, hold = bytearray(), Connection.hold

    def record(pipe, item, parts):
        traffic.extend(b"".join(parts))
        return send(pipe, item, parts)

    def record_held(connection, frame, size):
        held.extend(b"".join(frame))
        return hold(connection, frame, size)

    async def call_all():
        calls = [asyncio.create_task(client.call(route, payload, **limit)) for payload in payloads]
        if closes:
            await asyncio.sleep(0.5)
            await client.aclose()
        return await asyncio.gather(*calls, return_exceptions=True)

    STARTED.clear()
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=1) as sim:
        patch.setattr(Pipe, "send", record)
        patch.setattr(Connection, "hold", record_held)
        sim.serve(Shop, name="shop", service_s=0)
        sim.run(1)
        client = sim.async_client(host="web")
        if is_warm:
            sim.complete(client.call(route, b"0"))
        FAULTS[fault](sim)
        sim.run(fault_lead_s)
        answers = sim.complete(call_all())
        sim.run(10)  # a call that was reported as definite must not start later either

    for payload, error in zip(payloads, answers, strict=True):
        if isinstance(error, bytes):
            continue
        if payload in STARTED:
            assert not error.definite, repr(error)
        elif payload in traffic:
            reach("sent and lost")
        elif payload in held and fault in ("freeze", "cut"):
            # Limit in docs/guarantees.md: "A call that is queued on a connection that is still opening
            # counts as sent."
            reach("connecting")
        else:
            reach(f"unsent {type(error).__name__}")
            assert error.definite, repr(error)
            assert status_of(error) == 503 or isinstance(error, palm.DeadlineExpired | palm.NoSuchFunction)
        if fault == "rollback" and fault_lead_s == 8 and not closes:
            reach("function gone")
            assert "has no function 'stock'" in str(error)


def test_job_waits_for_a_function_that_has_gone_and_names_it():
    """A deploy may bring the function back, so the job does not fail."""
    with Simulation(seed=1) as sim:
        sim.serve(Shop, name="shop", service_s=0)
        client = sim.client()
        results = client.submit(client.job([b"1"] * 20, "shop.stock"), timeout=20)
        next(results)
        sim.upgrade("shop", Older)
        with pytest.raises(palm.WaitTimeout, match="server 'shop' has no function 'stock'.*it lists price"):
            list(results)
        sim.upgrade("shop", Shop)
        list(results)
        assert results.job.ledger.delivered == 20
