"""The client's side of a stateful stage."""

from unittest import mock

from palm.named_jobs.streams.events import Events
from palm.named_jobs.streams.stages import Changes, KeyedStage


def test_batch_sees_the_states_of_a_batch_that_is_not_committed_yet() -> None:
    """The simulated journal makes readers wait for a commit, so no scenario can show this."""
    committed = {(0, b"a"): b"1", (0, b"b"): b"1", (0, b"c"): b"1"}
    job = mock.MagicMock(id=1)
    job.queries.execute_batch.return_value = [[]]
    stage = KeyedStage(job, 0, mock.Mock(window=None))
    stage._job.read = lambda query: query(None)
    stage._server.table = mock.Mock(
        load_columns=lambda tx, *columns: [committed[key] for key in zip(*columns, strict=True)]
    )
    seen = []

    def apply(events, indexes, states, windows, patience_s):
        seen.append(list(states.values()))
        states.update({b"a": b"2", b"b": None})
        return [()] * len(events)

    stage._server._sender = mock.Mock(apply=apply, classify=lambda *_: {})
    events = Events()
    events.add(range(3), "xyz", [b""] * 3)
    events.keys = [key for _, key in committed]
    for _ in range(2):
        stage.process(events, Changes())
    assert seen == [[b"1", b"1", b"1"], [b"2", None, b"1"]]
