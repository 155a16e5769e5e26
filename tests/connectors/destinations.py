"""The storage behind each kind of sink, for `test_model_of_sinks.py`. Each class knows what its sink must leave."""

from __future__ import annotations

import csv
import io
import json
import uuid
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import unquote

import fsspec
import pyarrow.parquet

from palm import Files, Kafka, Table
from tests.connectors.topics import Topics
from tests.support.rare_states import reach


class Result(NamedTuple):
    """One result of a message. `row` has a key `k`, a unique number `n`, and perhaps the fields `a` and `b`."""

    sequence: int
    id: str
    row: dict[str, Any]


class Destination:
    """`written` has the results that the sink has accepted, in the order in which it got them."""

    has_partial_rows = True
    is_fenced = False
    """Whether a process that has lost its job writes nothing."""
    can_be_shared = False
    """Whether another job may write to it later."""
    bad_payloads: list[bytes] = []

    def __init__(self, rng: Random) -> None:
        self.rng, self.name = rng, f"t{uuid.uuid4().hex}"
        self.written: list[Result] = []

    def new_sink(self):
        raise NotImplementedError

    def encode(self, result: Result) -> bytes:
        return json.dumps(result.row, ensure_ascii=False, indent=1 if result.row["n"] % 5 == 0 else None).encode()

    def check(self, *, is_finished: bool) -> None:
        raise NotImplementedError

    def check_after_crash(self) -> None:
        """Check what must hold while a write or `finish` is incomplete."""

    def in_source_order(self) -> list[Result]:
        return sorted(self.written, key=lambda result: result.row["n"])


def without_nulls(row: dict) -> dict:
    return {name: value for name, value in row.items() if value is not None}


# -- SQL --------------------------------------------------------------------------------------------------------------


class Tables(Destination):
    """A table in `database`, which is a journal only for the sake of its connections. `url` is as for `Table`."""

    is_fenced = can_be_shared = True

    def __init__(self, rng: Random, database, url: str | None) -> None:
        super().__init__(rng)
        self.database, self.url = database, url
        self.key = rng.choice([None, ["k"], ["k"], ["K", "half"]])
        self.has_partial_rows, self.ignores_case = rng.random() < 0.7, False
        self.bad_payloads = [b'{"n": 0, "half": 0}'] if self.key else []
        if not self.has_partial_rows:  # the sink creates the table
            return
        self.bad_payloads += [b'{"k": "new", "half": 0, "n": -1}', b'{"k": "new", "half": 0, "n": 0, "c": 1}', b"7"]
        self.ignores_case = database.dialect == "sqlite" and rng.random() < 0.5
        unique = (
            f"UNIQUE ({', '.join(self.key)})" if self.key else rng.choice(["PRIMARY KEY (n)", "palm_id TEXT UNIQUE"])
        )
        columns = f"k TEXT {'COLLATE NOCASE' * self.ignores_case}, half BIGINT, n BIGINT CHECK (n >= 0), a TEXT, b TEXT"
        with database.transaction() as tx:
            tx.execute(f"CREATE TABLE {self.name} ({columns}, {unique})")

    def new_sink(self) -> Table:
        return Table(self.name, url=self.url, key=self.key)

    def check(self, *, is_finished: bool) -> None:
        expected: dict[Any, dict] = {}
        for _, _, row in self.in_source_order():
            row = row | {"k": row["k"].lower()} if self.ignores_case else row
            expected.setdefault(tuple(row[name.lower()] for name in self.key or ["n"]), {}).update(row)
        if self.key and self.written != self.in_source_order():
            reach("an update arrives after a later one")
        if expected:
            names = ["k", "half", "n", "a", "b"]
            with self.database.transaction(read_only=True) as tx:
                rows = tx.execute(f"SELECT {', '.join(names)} FROM {self.name} ORDER BY n")
            found = [(key.lower() if self.ignores_case else key, *cells) for key, *cells in rows]
            assert found == sorted((tuple(map(row.get, names)) for row in expected.values()), key=lambda row: row[2])


# -- files ------------------------------------------------------------------------------------------------------------


class Folders(Destination):
    """One file, a file for each output, or a file for each result."""

    OLD = b"the output of another job\n"

    def __init__(self, rng: Random, root: Path | str) -> None:
        super().__init__(rng)
        self.layout = rng.choice(["one", "one", "one", "outputs", "results"])
        self.format = "bin" if self.layout == "results" else rng.choice(["jsonl", "csv", "csv", "tsv", "parquet"])
        self.has_partial_rows = self.format != "parquet" or self.layout == "one"
        self.bad_payloads = [b"\xff"] * (self.format != "bin")
        self.spreadsheet = rng.choice([None, False, self.format == "csv"])
        self.suffix = f".{self.format}{rng.choice(['', '', '.gz']) * (self.format != 'parquet')}"
        self.url = f"{rng.choice([root, root, 'memory://model'])}/{self.name}"
        self.fs, self.root = fsspec.url_to_fs(self.url)
        self.fs.makedirs(self.root)
        self.merged: list[dict] | None = None
        """The rows of the one file when the job last finished."""
        if self.layout == "one":
            self.fs.pipe_file(f"{self.root}/out{self.suffix}", self.OLD)

    def new_sink(self) -> Files:
        return Files(
            f"{self.url}/{'out' if self.layout == 'one' else '{id}'}{self.suffix}", spreadsheet=self.spreadsheet
        )

    def check(self, *, is_finished: bool) -> None:
        names = sorted(path.removeprefix(f"{self.root}/") for path in self.fs.find(self.root))
        visible = [name for name in names if not name.startswith(".")]
        assert not is_finished or names == visible, "temporary files are left"
        if self.layout == "results":
            found = {unquote(name.removesuffix(self.suffix)): self._content(name) for name in visible}
            assert found == {result.id: self.encode(result) for result in self.written}
        elif self.layout == "outputs":
            assert [row for name in visible for row in self._rows_in(name)] == self._expected_rows()
        else:
            if is_finished:
                if self.merged and self.merged != self._expected_rows():
                    reach("a file is merged again")
                self.merged = self._expected_rows()
            assert [self._rows_in(name) for name in visible] == [self.merged]

    def check_after_crash(self) -> None:
        if self.layout == "one":
            assert self._rows_in(f"out{self.suffix}") in (self.merged, self._expected_rows())

    def _expected_rows(self) -> list[dict]:
        rows = [without_nulls(result.row) for result in self.written]
        if self.format in ("csv", "tsv") and self.spreadsheet is not False:
            rows = [{name: f"'{cell}" if cell == "=1" else cell for name, cell in row.items()} for row in rows]
        return rows

    def _content(self, name: str) -> bytes:
        with self.fs.open(f"{self.root}/{name}", compression="infer") as file:
            return file.read()

    def _rows_in(self, name: str) -> list[dict] | None:
        if self.fs.cat_file(f"{self.root}/{name}") == self.OLD:
            return None
        content = self._content(name)
        if self.format == "jsonl":
            rows = map(json.loads, content.splitlines())
        elif self.format == "parquet":
            rows = pyarrow.parquet.ParquetFile(io.BytesIO(content)).read(use_threads=False).to_pylist()
        else:
            text, delimiter = io.StringIO(content.decode(), newline=""), "\t" if self.format == "tsv" else ","
            rows = [
                {name: int(cell) if name in ("n", "half") else cell or None for name, cell in row.items()}
                for row in csv.DictReader(text, delimiter=delimiter)
            ]
        return list(map(without_nulls, rows))


# -- Kafka ------------------------------------------------------------------------------------------------------------


class Records(Destination):
    """A topic whose keys are the results' ids, a field of theirs, or those of `Kafka.record`."""

    is_fenced = True

    def __init__(self, rng: Random, topics: Topics, keys: str) -> None:
        super().__init__(rng)
        self.topics, self.keys, self.partition = topics, keys, rng.choice([None, 0, 2])
        self.bad_payloads = [json.dumps({"k": "x" * 2000}).encode(), *[b'{"k": null}'] * (self.keys == "k")]

    def new_sink(self) -> Kafka:
        # An idempotent producer would take a second to start.
        config = {"message.max.bytes": 2000, "enable.idempotence": False, "max.in.flight": 1, "linger.ms": 0}
        return self.topics.sink(self.name, "k" if self.keys == "k" else None, self.partition, config)

    def encode(self, result: Result) -> bytes:
        if self.keys != "built":
            return super().encode(result)
        value, key, headers, timestamp_ms = self._record_of(result)
        return Kafka.record(value, key=key, headers=[("palm-id", "old"), *headers[:-1]], timestamp=timestamp_ms / 1000)

    def _record_of(self, result: Result) -> tuple:
        value, row, id = super().encode(result), result.row, ("palm-id", result.id.encode())
        if self.keys != "built":
            return value, (row["k"] if self.keys == "k" else result.id).encode(), (id,), None
        key = row["k"].encode() if row["n"] % 7 else None
        return value if row.get("a") else None, key, (("a", b"1"), ("a", None), id), 1_700_000_000_001 + row["n"]

    def check(self, *, is_finished: bool) -> None:
        if not is_finished:  # reading a topic is slow, and it keeps its history
            return
        found, partitions = [], set()
        for one in self.topics.records(self.name, [0, 1, 2, 3]):
            timestamp_ms = one.timestamp()[1] if self.keys == "built" else None
            found.append((one.value(), one.key(), tuple(one.headers()), timestamp_ms))
            partitions.add(one.partition())
        expected = list(map(self._record_of, self.in_source_order()))
        # Limit in docs/reference/connectors.md: "As a sink, it writes each result at least once, with a stable id in
        # the header `palm-id`."
        assert set(found) == set(expected)
        assert {one[1]: one for one in found if one[1]} == {one[1]: one for one in expected if one[1]}
        assert self.partition is None or partitions <= {self.partition}
        if self.keys != "id" and self.written != self.in_source_order():
            reach("an update arrives after a later one")
