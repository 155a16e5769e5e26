"""Messages for workers and clients in other languages, as protobuf parses them."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.errors import FateUnknown
from palm.wire import gateway, gateway_pb2, worker, worker_pb2

HEADER = Header(JobId(Peer("client"), 1, 7), (Stage("odd", "echo"),), 0)


@pytest.mark.parametrize(
    "groups", [[range(200, 500)], [[3, 1]], [range(4), range(4, 9)]], ids=["a run", "no run", "two invocations"]
)
def test_work_packs_all_sequences_into_one_field(groups: list[Sequence[int]]) -> None:
    """If the field were repeated, the Java library would keep only the last occurrence."""
    messages = [Batch(HEADER, 0, some, [b"%d" % one for one in some]) for some in groups]
    frame = worker.encode_work("echo", messages, None)
    assert int.from_bytes(frame[: worker.PREFIX_BYTES], "big") == len(frame) - worker.PREFIX_BYTES
    work = worker_pb2.ToWorker.FromString(frame[worker.PREFIX_BYTES :]).work
    sequences = [one for some in groups for one in some]
    assert (work.function, work.sequence, work.job_count) == ("echo", sequences, list(map(len, groups)))
    assert work.payload == [b"%d" % one for one in sequences]
    packed = worker_pb2.Work(sequence=sequences).SerializeToString()
    assert packed in frame


@pytest.mark.parametrize("indices", [range(300, 900), [5], [9, 7, 8]])
def test_outcomes_carry_the_index_of_each_message(indices: Sequence[int]) -> None:
    results = [b"%d" % index for index in indices]
    down = gateway_pb2.Down.FromString(gateway.encode_outcomes(4, indices, results))
    assert (down.job, down.sequence, down.payload, down.outcome) == (4, list(indices), results, [])
    down = gateway_pb2.Down.FromString(gateway.encode_outcomes(4, indices, [FateUnknown("lost"), *results[1:]]))
    assert (down.sequence, down.payload[1:]) == (list(indices), results[1:])
    assert down.outcome == [gateway_pb2.FAILED, *[gateway_pb2.RESULT] * (len(indices) - 1)]
