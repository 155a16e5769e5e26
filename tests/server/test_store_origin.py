"""Tests of the cache of fencing tokens, which all threads of a process share."""

import sys
from contextvars import copy_context
from itertools import count
from types import SimpleNamespace

import pytest

import palm
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.core.store_data.protocol import Op, StoreRequest
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.server import store_origin


class Ordered(palm.SinkServer):
    join = "order"


class Operations:
    def now(self, wake):
        yield from ()
        return SimpleNamespace(number=7)


def token_of_write(origins: store_origin.Origins, job: int) -> int:
    header = Header(JobId(Peer("client"), 1, job), (Stage("ordered", "keep"),), 0)
    context = copy_context()
    context.run(CURRENT.set, Work(Batch(header, 0, [0], [b""]), None, lambda: 0))
    with pytest.raises(StopIteration) as end:
        context.run(next, origins.attach(Ordered(), Operations(), None, StoreRequest(Op.SET, "key")))
    return end.value.value.origin.token


def test_full_cache_allows_a_thread_switch_after_any_call(monkeypatch) -> None:
    monkeypatch.setattr(store_origin, "MAX_CALLERS", 100)
    origins, jobs, tokens = store_origin.Origins(), count(), []
    for _ in range(100):
        token_of_write(origins, next(jobs))

    def write_as_another_thread(frame, event: str, argument) -> None:
        if event == "c_return":  # where the interpreter can switch threads
            tokens.append(token_of_write(origins, next(jobs)))

    sys.setprofile(write_as_another_thread)
    try:
        tokens.append(token_of_write(origins, next(jobs)))
    finally:
        sys.setprofile(None)
    assert len(tokens) > 1 and set(tokens) == {7}
