"""A dead letter blames the GIL only if its instances stayed connected while they were silent."""

from __future__ import annotations

import pytest

from palm.core.event import Event, InstanceDown
from palm.core.message import DeadLetterPayload, Failure, Peer
from palm.core.peers.link import Link
from palm.runtime.client.gil_diagnosis import GilDiagnosis
from palm.wire.failure import encode_failure
from tests.core.nodes import published

PEERS = [Peer("a"), Peer("b"), Peer("c")]
DEATHS = Failure(
    "WORKER_LOST",
    "WorkerLost",
    "3 instances of solver died while they had this message: a, b, c",
    "",
    "solver",
    "solve",
)


@pytest.mark.parametrize("evidence", [DEATHS, encode_failure(DEATHS)], ids=["from the client", "from a leader"])
@pytest.mark.parametrize(
    ("connected", "silent", "is_gil"),
    [("abc", "abc", True), ("ab", "abc", True), ("a", "abc", False), ("abc", "", False)],
)
def test_gil_is_named_if_most_instances_were_connected_but_silent(
    evidence: Failure | bytes, connected: str, silent: str, is_gil: bool
) -> None:
    links = [Link(published(server="solver", peer=peer, address="", functions=()), 0) for peer in PEERS]
    for link in links:
        link.suspected = link.instance.peer in silent
    posted: list[Event] = []
    diagnosis = GilDiagnosis(lambda peer: "up" if peer in connected else "down", lambda: links, posted.append)
    for peer in PEERS:
        diagnosis.post(InstanceDown("solver", peer))

    letter = DeadLetterPayload(b"x", evidence)
    explained = diagnosis.explain(letter)

    assert len(posted) == 3 and (explained != letter) == is_gil
    if is_gil:
        assert "GIL" in explained.failure.text and "process=True" in explained.failure.text
        assert "died" not in explained.failure.text and explained.payload == b"x"
