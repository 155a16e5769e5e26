"""The server's fast path sheds the same calls as its general path."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.core.effect import Invoke
from palm.core.event import BatchReceived, ControlReceived, Finished
from palm.core.message import Header
from palm.core.server.node import ServerNode
from palm.testing.harness import NS
from tests.core.nodes import BEGIN, CLIENT, FIRST, JOB, FastPathHarness, batch_of, hello_to, peer_of
from tests.support.rare_states import reach


def is_accepted(uses_fast_path: bool, backlog: int, remaining_s: int, overtime_s: int | None) -> bool:
    """Offer one call to an instance that has finished ten of its backlog, at five calls a second."""
    node = ServerNode(peer=peer_of("one"), server="one", functions=("f",), slots={"f": 1}, now=BEGIN)
    server, header = (
        FastPathHarness(node, now=BEGIN),
        Header(JOB, FIRST, 0, effective_priority=1, overtime_s=overtime_s),
    )
    server.uses_fast_path = uses_fast_path
    server.post(ControlReceived(CLIENT, hello_to(peer_of("one"))))
    server.post(BatchReceived(CLIENT, batch_of(*range(backlog), header=header)))
    [invoke] = server.of(Invoke)
    for sequence in range(10):
        server.now += NS // 5
        server.post(Finished(invoke.invoke_id, [sequence], [b""], None))
    remaining = (remaining_s + (overtime_s or 0)) * NS
    server.post(BatchReceived(CLIENT, batch_of(backlog, header=header, remaining=remaining)))
    return backlog in server.invoked()


@pytest.mark.reaches("accepted", "shed", "shed although overtime remains")
@given(backlog=st.integers(10, 200), remaining_s=st.integers(1, 30), overtime_s=st.sampled_from([None, 60]))
def test_both_paths_shed_the_same_calls(backlog: int, remaining_s: int, overtime_s: int | None) -> None:
    expected = is_accepted(False, backlog, remaining_s, overtime_s)
    reach("accepted" if expected else "shed although overtime remains" if overtime_s else "shed")
    assert is_accepted(True, backlog, remaining_s, overtime_s) == expected
