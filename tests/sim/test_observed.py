"""Registrations as the fake etcd observes them."""

from __future__ import annotations

import pytest

from palm.sim.registry.observed import ObservedEtcd
from palm.wire.etcd import (
    DeleteRangeRequest,
    PutRequest,
)
from tests.support.etcd_requests import txn

KEY = b"/palm/x"
PUT = PutRequest(key=KEY, value=b"1")


@pytest.mark.parametrize("in_a_transaction", [False, True])
def test_record_is_reported_at_once_however_it_was_written(in_a_transaction: bool) -> None:
    """Checks compare times, so a report that waited for the next change would be late."""
    reported: list[tuple[str, str]] = []
    etcd = ObservedEtcd("/palm/", lambda event, key: reported.append((event, key)))
    if in_a_transaction:
        etcd.call(txn(compare=(), success=(PUT,), failure=()), 0)
    else:
        etcd.call(PUT, 0)
    assert reported == [("registered", KEY.decode())]
    etcd.call(DeleteRangeRequest(key=KEY), 1)
    assert reported[1:] == [("deregistered", KEY.decode())]
