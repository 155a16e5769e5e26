"""The client's side of a stateful stage."""

from unittest import mock

from palm.client.durable.streams.partitions import Event
from palm.client.durable.streams.stages import Changes, _StatefulServer


def test_batch_sees_the_states_of_a_batch_that_is_not_committed_yet() -> None:
    """The simulated journal makes readers wait for a commit, so no scenario can show this."""
    committed = {(0, b"a"): b"1", (0, b"b"): b"1", (0, b"c"): b"1"}
    server = _StatefulServer(mock.Mock(id=1, read=lambda query: query(None)), 0, mock.Mock())
    server.table = mock.Mock(load=lambda tx, state_keys: {state_key: committed[state_key] for state_key in state_keys})
    seen = []

    def apply(events, states):
        seen.append(dict(states))
        states.update({(0, b"a"): b"2", (0, b"b"): None})

    server._sender = mock.Mock(apply=apply)
    for _ in range(2):
        server.apply([Event(0, "id", b"", state_keys=[state_key]) for state_key in committed], Changes())
    assert seen == [committed, {(0, b"a"): b"2", (0, b"b"): None, (0, b"c"): b"1"}]
