"""The store refuses the writes of a replaced ordered sink, and accepts those of its replacement."""

from __future__ import annotations

import pytest

from palm.core.message import JobId
from palm.core.store.key_value import StoreContent
from palm.core.store_data.protocol import Op, Origin, StoreRequest
from palm.core.store_data.rows import LogEntry, Position
from palm.wire.store import DiskReader, disk_changes, read_request, write_request
from tests.core.nodes import peer_of
from tests.core.store_world import rows_of


class Sinks:
    """Processes that write for one job. The store is reloaded from its disk format before each write."""

    def __init__(self) -> None:
        self.store = StoreContent.empty(1)
        self.tokens: dict[str, int] = {}

    def read(self, name: str) -> int:
        return self.tokens.setdefault(name, self.store.version)

    def write(self, name: str, sequence: int, watermark: int = 0, job: str = "job") -> bool:
        records = sorted((key, value) for key, value in disk_changes(rows_of(self.store)) if value is not None)
        self.store = StoreContent.from_rows(DiskReader().rows(records))
        origin = Origin(peer_of(job), sequence, watermark, self.read(name))
        request = read_request(write_request(StoreRequest(Op.SET, "total", b"", origin=origin)))
        if self.store.stale_reason(request, peer_of(name)):
            return False
        version = self.store.version + 1
        self.store.apply(LogEntry(Position(1, version), request, JobId(peer_of(name), 1, 1), version))
        return True


@pytest.mark.parametrize("paused_at", [0, 3])
def test_replaced_sink_cannot_write_for_earlier_messages(paused_at: int) -> None:
    sinks = Sinks()
    assert all(sinks.write("old", sequence) for sequence in range(paused_at))
    sinks.read("old")
    assert all(sinks.write("new", sequence) for sequence in range(paused_at, 9))
    assert not any(sinks.write("old", sequence) for sequence in range(paused_at, 8))


def test_replacement_may_repeat_messages_while_the_old_sink_runs_ahead() -> None:
    sinks = Sinks()
    assert all(sinks.write("old", sequence) for sequence in range(5))
    assert sinks.write("new", 1) and sinks.write("old", 5) and sinks.write("new", 2)


def test_write_for_the_last_message_cannot_undo_another_job() -> None:
    sinks = Sinks()
    sinks.read("old")
    assert sinks.write("new", 0) and sinks.write("new", 0, job="next")
    assert not sinks.write("old", 0)


def test_job_can_move_back_and_repeat_messages() -> None:
    sinks = Sinks()
    assert sinks.write("old", 0)
    assert all(sinks.write("new", sequence) for sequence in range(1, 9))
    assert sinks.write("old", 6, watermark=6)


def test_write_for_an_ended_message_is_refused_whatever_its_token() -> None:
    sinks = Sinks()
    assert sinks.write("new", 4, watermark=4)
    assert not sinks.write("old", 3)


def test_replacement_is_fenced_once_the_old_sink_has_overtaken_it() -> None:
    """The replacement freezes in turn, and the old sink finishes the messages that it still holds."""
    sinks = Sinks()
    assert sinks.write("old", 0) and sinks.write("new", 1)
    assert all(sinks.write("old", sequence) for sequence in range(2, 9))
    assert not sinks.write("new", 2, watermark=1)
