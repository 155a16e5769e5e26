"""The client's side of a stateful stage."""

from unittest import mock

from palm.named_jobs.streams.partitions import Event
from palm.named_jobs.streams.stages import Changes, KeyedStage


def test_batch_sees_the_states_of_a_batch_that_is_not_committed_yet() -> None:
    """The simulated journal makes readers wait for a commit, so no scenario can show this."""
    committed = {(0, b"a"): b"1", (0, b"b"): b"1", (0, b"c"): b"1"}
    stage = KeyedStage(mock.MagicMock(id=1), 0, mock.Mock())
    stage._job.read = lambda query: query(None)
    stage._server.table = mock.Mock(load=lambda tx, state_keys: {key: committed[key] for key in state_keys})
    seen = []

    def apply(events):
        a, b, c = (event.states[0] for event in events)
        seen.append([a.value, b.value, c.value])
        a.value, b.value = b"2", None

    stage._server._sender = mock.Mock(apply=apply)
    for _ in range(2):
        stage.process([Event(0, "id", b"", key=key) for _, key in committed], Changes())
    assert seen == [[b"1", b"1", b"1"], [b"2", None, b"1"]]
