"""`self.message.record` tells a function where a named job read its message."""

import json

import pytest

from palm import Files, KeyedServer, Record, RecordBatch, RegisteredServer
from palm.testing import simulate


class Where(RegisteredServer):
    is_broken = False

    def row(self, row: dict) -> list:
        if Where.is_broken and int(row["line"]) % 2:
            raise ValueError("broken")
        return [row["file"], int(row["line"]), self.message.record.file, self.message.record.line]

    def key(self, payload: bytes) -> bytes:
        return self.message.record.key or b"none"

    def same(self, row: dict) -> dict:
        return row


class Keyed(KeyedServer):
    def key(self, row: dict) -> str:
        return self.message.record.file

    def row(self, state: None, row: dict) -> tuple[None, dict]:
        return None, row | {"line": self.message.record.line}


@pytest.mark.parametrize("route", [["where.row"], ["where.same", "where.row"], ["keyed.row", "where.row"]])
def test_rows_know_their_file_and_line_also_when_retried(route, monkeypatch):
    """The rows span several batches of the source and several chunks of the journal."""
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 16)
    monkeypatch.setattr("palm.named_jobs.commit.CHUNK_MESSAGES", 6)
    with simulate(Where, name="where") as sim:
        sim.serve(Keyed, name="keyed")
        (sim.folder / "a.csv").write_text('file,line,text\na.csv,2,x\n\na.csv,4,"two\nlines"\na.csv,6,x\na.csv,7,x\n')
        (sim.folder / "b.jsonl").write_text("".join(f'{{"file":"b.jsonl","line":{n}}}\n' for n in range(1, 41)))
        client = sim.client()
        monkeypatch.setattr(Where, "is_broken", route == ["where.row"])
        client.run("job", Files(sim.folder / "*.*"), route, window=4, max_failures=None)
        Where.is_broken = False
        client.named_jobs.retry("job")
        run = client.run("job", Files(sim.folder / "*.*"), route, window=4, max_failures=None)
        results = [json.loads(result) for outcome in run.outcomes() for result in outcome.results]
    assert len(results) == 44 and all(result[:2] == result[2:] for result in results)


def test_oversized_record_fails_only_a_function_that_reads_it():
    class Keys:
        def read(self, position):
            records = {0: Record(key=b"small"), 1: Record(key=b"x" * 8000), 2: Record()}
            return None if position else RecordBatch([b"{}"] * 3, 1, ["a", "b", "c"], records)

        def ack(self, position):
            pass

    with simulate(Where, name="where") as sim:
        client = sim.client()
        assert client.run("other", Keys(), "where.same", max_failures=None).ledger.delivered == 3
        small, large, none = client.run("job", Keys(), "where.key", max_failures=None).outcomes()
        assert (small.results, none.results) == ([b"small"], [b"none"]) and "exceed 7168 bytes" in str(large.error)
        assert client.call("where.key", b"") == b"none"
