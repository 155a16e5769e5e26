"""The data behind each kind of source, for `test_model_of_sources.py`. Each class knows what its source must read."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import time
import uuid
import zipfile
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count, cycle
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pyarrow.parquet
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import NewPartitions

from palm import Files, Kafka, Query, Record
from palm.errors import BadRequest, ConnectorError, JobChanged
from palm.named_jobs.iterable_sources import source_of
from palm.named_jobs.source_records import records_of
from palm.named_jobs.unreadable import Unreadable
from tests.support.cluster import wait_until
from tests.support.rare_states import reach

UNREADABLE = "unreadable"


class Item(NamedTuple):
    """A record of a source. Items of the same `lane` keep their order."""

    value: Any
    id: str | None = None
    record: Record = Record()
    lane: Any = None


class Input:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.items: list[Item] = []
        self.numbers = count()

    def new_source(self):
        raise NotImplementedError

    def grow(self) -> None:
        """Add items while the job is stopped."""

    def disturb(self, job) -> None:
        """Do something else to the data while the job is stopped. The job will not go back before its position."""

    def items_in(self, batch) -> list[Item]:
        values = [UNREADABLE if isinstance(one, Unreadable) else one for one in batch.payloads]
        records = records_of(getattr(batch, "records", {}), range(len(values)))
        return list(map(Item, values, batch.ids or [None] * len(values), records))

    def has_ended(self, batch) -> bool:
        return batch is None


class Listed(Input):
    def __init__(self, rng: Random) -> None:
        super().__init__(rng)
        self.values = rng.choice([list, tuple, lambda numbers: numbers])(range(3, rng.randint(3, 40), 2))
        self.items = list(map(Item, self.values))

    def new_source(self):
        return source_of(self.values)

    def disturb(self, job) -> None:
        if self.values:
            changed = list(self.values)
            changed[self.rng.randrange(len(changed))] = 0
            assert source_of(changed).describe() != source_of(list(self.values)).describe()


# -- files ------------------------------------------------------------------------------------------------------------


def zipped(content: bytes, name: str) -> bytes:
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr(name, content)
    return file.getvalue()


COMPRESSORS = {
    ".gz": lambda content: gzip.compress(content, mtime=0),
    ".bz2": lambda content: bz2.compress(content, 1),
    ".xz": lambda content: lzma.compress(content, preset=0),
}
TEXTS = ["tea", "café", "a, b", 'say "hi"', "two\nlines", "x" * 50]


class Folder(Input):
    """Files of mixed formats. Each has rows, and in text formats also blank and invalid lines."""

    def __init__(self, rng: Random, root: Path) -> None:
        super().__init__(rng)
        self.root = root / uuid.uuid4().hex
        self.clock = count(int(time.time()) + 86_400)  # ahead of the files' ctime, which counts too and cannot be set
        self.formats = rng.sample(["csv", "csv", "tsv", "jsonl", "txt", "parquet", "bin"], rng.randint(1, 3))
        self.compression = rng.choice(["", "", "", ".zip", *COMPRESSORS])
        self.encoding, self.newline = rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"]), rng.choice(["\n", "\r\n"])
        self.has_days = rng.random() < 0.3
        self.options = {
            "encoding": "cp1252" if self.encoding == "cp1252" else None,
            "skip_lines": rng.choice([0, 0, 2]),
            "columns": rng.choice([None, None, ["n", "text"]]),
            "chunk": None if "bin" in self.formats else rng.choice([None, None, 2, 3]),
            "types": {"n": int},
        }
        self.files: dict[str, list[Any]] = {}
        """The rows of each file. None is a blank line."""
        self.grow()

    def new_source(self) -> Files:
        return Files(self.root, **self.options)

    def grow(self) -> None:
        for _ in range(self.rng.randint(1, 3)):
            if not self.files or ".bin" in max(self.files) or self.rng.random() < 0.5:
                number = 10 + len(self.files)
                name = f"{f'day={number}/' * self.has_days}{number}.{self.rng.choice(self.formats)}"
                self.files[name + self.compression * (".parquet" not in name)] = []
            name = max(self.files)
            kinds = ["row"] if ".parquet" in name or ".bin" in name else ["row"] * 6 + [None, UNREADABLE]
            for kind in self.rng.choices(kinds, k=1 if ".bin" in name else self.rng.choice([0, 1, 4, 7])):
                self.files[name].append((next(self.numbers), self.rng.choice(TEXTS)) if kind == "row" else kind)
            known = sum(item.record.file == name for item in self.items)
            self.items += self.save(name, self.files[name])[known:]

    def disturb(self, job) -> None:
        if job.position is None:
            return
        current, rng = job.position["file"], self.rng
        earlier = [name for name in self.files if name < current and (self.root / name).exists()]
        rows = self.files[current]
        read = [index for index, row in enumerate(rows) if row is not None][: job.position["records"]]
        match rng.choice(["touch", "touch", "change", "add earlier", "extend earlier", "remove earlier"]):
            case "touch":
                reach("a file is touched")
                self.save(current, rows)
            case "change" if read:
                reach("a record changes after it was read")
                index = rng.choice(read)
                self.save(current, [*rows[:index], (-1, "other"), *rows[index + 1 :]])
                job.expect_error(JobChanged)
                self.save(current, rows)
            case "add earlier":
                self.save("0.jsonl", [(-1, "early")])
                job.expect_error(JobChanged)
                for name in earlier[:2]:  # fewer files than before must not hide it
                    (self.root / name).unlink()
                job.expect_error(JobChanged)
                (self.root / "0.jsonl").unlink()
            case "extend earlier" if earlier:
                reach("a finished file grows")
                status = (self.root / earlier[-1]).stat()
                self.save(earlier[-1], [(number, f"{rng.random()}") for number in range(50)])
                job.expect_error(JobChanged)
                self.save(earlier[-1], self.files[earlier[-1]])
                os.utime(self.root / earlier[-1], (status.st_atime, status.st_mtime))
            case "remove earlier" if earlier:
                reach("a finished file is removed")
                (self.root / rng.choice(earlier)).unlink()

    def save(self, name: str, rows: list[Any]) -> list[Item]:
        """Write a file, and return its items."""
        format, path, now = name.split(".")[1], self.root / name, next(self.clock)
        content, lines = self._encode(format, rows)
        if path.suffix == ".zip":
            content = zipped(content, path.stem)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(COMPRESSORS.get(path.suffix, bytes)(content))
        os.utime(path, (now, now))
        if format == "bin":
            return [Item(repr(rows).encode(), name, Record(file=name))]
        items = []
        for row, line in zip(rows, lines, strict=True):
            if row == UNREADABLE and format != "txt":
                items.append(Item(row, None, Record(file=name, line=line), row if self.options["chunk"] else None))
            elif row is not None:
                items.append(Item(self._value_of(row, format, name), None, Record(file=name, line=line)))
        return items

    def _value_of(self, row: Any, format: str, name: str) -> Any:
        if format == "txt":
            return repr(row).encode()
        day = name[4:6] if format in ("csv", "tsv") else int(name[4:6]) if name.startswith("day=") else None
        return {"n": row[0], "text": row[1]} | ({"day": day} if name.startswith("day=") else {})

    def _encode(self, format: str, rows: list[Any]) -> tuple[bytes, list[int]]:
        """Return a file's content, and the line on which each row begins."""
        if format == "bin":
            return repr(rows).encode(), []
        if format == "parquet":
            schema = pyarrow.schema([("n", pyarrow.int64()), ("text", pyarrow.string())])
            table = pyarrow.Table.from_pylist([{"n": n, "text": text} for n, text in rows], schema)
            pyarrow.parquet.write_table(table, file := io.BytesIO(), row_group_size=5)
            return file.getvalue(), list(range(1, len(rows) + 1))
        text, lines = io.StringIO(f"A title{self.newline}" * self.options["skip_lines"], newline=""), []
        text.seek(0, io.SEEK_END)
        writer = csv.writer(text, delimiter="\t" if format == "tsv" else ",", lineterminator=self.newline)
        if format in ("csv", "tsv") and not self.options["columns"]:
            writer.writerow(["n", "text"])
        for row in rows:
            lines.append(text.getvalue().count("\n") + 1)
            if row is None:
                text.write(self.newline)
            elif format in ("csv", "tsv"):
                writer.writerow(["no number", "x"] if row == UNREADABLE else row)
            elif format == "txt" or row == UNREADABLE:
                text.write(repr(row) + self.newline)
            else:
                text.write(json.dumps({"n": row[0], "text": row[1]}, ensure_ascii=False) + self.newline)
        return text.getvalue().encode(self.encoding), lines

    def items_in(self, batch) -> list[Item]:
        items = super().items_in(batch)
        if self.options["chunk"] and items:
            return self._items_in_chunk(items)
        is_json = [item.value != UNREADABLE and item.value.startswith(b"{") for item in items]
        return [one._replace(value=json.loads(one.value)) if is_json[n] else one for n, one in enumerate(items)]

    def _items_in_chunk(self, messages: list[Item]) -> list[Item]:
        """A chunk has the record of its first row, and its invalid rows follow it as messages of their own."""
        chunk, first = messages[0].value, messages[0].record
        if chunk == UNREADABLE:
            values = []
        elif ".parquet" in first.file:
            values = pyarrow.parquet.ParquetFile(io.BytesIO(chunk)).read(use_threads=False).to_pylist()
        elif "sv" in first.file:
            values = [row | {"n": int(row["n"])} for row in csv.DictReader(io.StringIO(chunk.decode(), newline=""))]
        else:
            values = [json.loads(line) if ".jsonl" in first.file else line for line in chunk.splitlines()]
        size = len(values) + sum(message.value == UNREADABLE for message in messages)
        start = [item.record for item in self.items].index(first)
        items = self.items[start : start + size]
        assert values == [item.value for item in items if item.value != UNREADABLE] and size <= self.options["chunk"]
        return items


# -- SQL --------------------------------------------------------------------------------------------------------------

KEYS = {
    "BIGINT": lambda n: 2**60 + n,
    "INTEGER": lambda n: 7 * n - 14,
    "TEXT": lambda n: f"it's {n:03}" if n else "",
    "BYTEA": lambda n: bytes([n, 0xFF]),
    "DOUBLE PRECISION": lambda n: 0.1 + n * 2**-55,
}
POSTGRES_KEYS = {
    "TIMESTAMPTZ": lambda n: datetime(2024, 1, 2, tzinfo=UTC) + timedelta(microseconds=n),
    "NUMERIC": lambda n: Decimal(f"{n}e-20") + 9,
    "UUID": lambda n: uuid.UUID(int=n),
}
"""For each type of column, a key that grows with a number. Neighbours differ as little as the type allows."""


class Rows(Input):
    """A table in `journal`, which a query reads through that journal or through its URL."""

    def __init__(self, rng: Random, journal, url: str) -> None:
        super().__init__(rng)
        self.journal, self.url = journal, rng.choice([url, None])
        key_type, self.key_of = rng.choice(list((KEYS | POSTGRES_KEYS if "postgres" in url else KEYS).items()))
        self.is_composite, self.limit = rng.random() < 0.5, rng.choice([None, None, None, 3, 12])
        self.execute("DROP TABLE IF EXISTS items")
        self.execute(f'CREATE TABLE items ("the key" {key_type}, part INTEGER, n INTEGER, tag TEXT)')
        self.grow()

    def execute(self, sql: str, rows: list[tuple] | None = None) -> None:
        with self.journal.transaction() as tx:
            tx.execute(sql) if rows is None else tx.executemany(sql, rows)

    def new_source(self) -> Query:
        columns, key = ('n, part, "the key"', ["the key", "part"]) if self.is_composite else ('"the key", n', None)
        limit = f"ORDER BY n LIMIT {self.limit}" if self.limit else ""
        sql = f"SELECT {columns} FROM items WHERE tag = ? AND tag NOT LIKE '?%' {limit}; -- why?"
        return Query(sql, ["wanted"], url=self.url, key=key)

    def _row(self, n: int, tag: str = "wanted") -> tuple:
        return (self.key_of(n // 3), n % 3 + 9, n, tag) if self.is_composite else (self.key_of(n), 0, n, tag)

    def grow(self) -> None:
        rows = [self._row(next(self.numbers), self.rng.choice(["wanted"] * 4 + ["other"])) for _ in range(7)]
        self.items = [*self.items, *(Item(n) for _, _, n, tag in rows if tag == "wanted")][: self.limit]
        self.execute("INSERT INTO items VALUES (?, ?, ?, ?)", self.rng.sample(rows, len(rows)))

    def disturb(self, job) -> None:
        if self.limit or not self.items:
            return
        if job.position is not None:  # paging by offset would now skip rows
            self.execute("DELETE FROM items WHERE n <= ?", [(self.items[job.counts[None] - 1].value,)])
            return
        reach("a key is not unique")
        key, part, _, tag = self._row(self.items[-1].value)
        self.execute("INSERT INTO items VALUES (?, ?, -1, ?)", [(self.rng.choice([key, None]), part, tag)])
        job.expect_error(BadRequest)
        self.execute("DELETE FROM items WHERE n = -1")

    def items_in(self, batch) -> list[Item]:
        return [item._replace(value=json.loads(item.value)["n"]) for item in super().items_in(batch)]


# -- Kafka ------------------------------------------------------------------------------------------------------------


class Partitions(Input):
    """A topic on a real broker. The bits of `variant` choose the source's options."""

    def __init__(self, rng: Random, broker, variant: int) -> None:
        super().__init__(rng)
        self.broker, self.name, self.offsets = broker, broker.topic([], []), [0, 0]
        self.follow, self.tombstones, self.starts_at_end, is_one = (bool(variant >> bit & 1) for bit in range(4))
        self.partition = rng.randrange(2) if is_one else None
        self.config = {"auto.offset.reset": "latest"} if self.starts_at_end else {}
        self.config |= rng.choice([{}, {"group.id": "mine"}]) | {"fetch.wait.max.ms": 50}
        self.client_config = {"bootstrap.servers": broker.servers, "enable.metrics.push": False}
        self.disturbances = cycle([self._add_partition, self._acknowledge, self._delete_unread_record])
        self.grow()

    def new_source(self) -> Kafka:
        options = {"partition": self.partition, "follow": self.follow, "tombstones": self.tombstones}
        return Kafka(self.broker.servers, self.name, config=self.config, **options)

    def grow(self) -> None:
        rng, producer = self.rng, Producer(self.client_config | {"enable.idempotence": True})
        for partition in [*range(len(self.offsets)), *rng.choices(range(len(self.offsets)), k=6)]:
            number = next(self.numbers)
            value, key = rng.choice([None, b"", b"%d" % number, b"%d" % number]), rng.choice([None, b"", b"key"])
            headers, ms = rng.choice([(), (("a", b"1"), ("a", None))]), time.time_ns() // 10**6
            producer.produce(self.name, value, key, partition, headers=list(headers), timestamp=ms)
            offset, self.offsets[partition] = self.offsets[partition], self.offsets[partition] + 1
            place = {"partition": partition, "offset": offset}
            record = Record(key=key, headers=headers, timestamp=ms / 1000, is_tombstone=value is None, **place)
            value = value if value is not None else b"" if self.tombstones else UNREADABLE
            if self.partition in (None, partition):
                self.items.append(Item(value, f"{self.name}:{partition}:{offset}", record, partition))
        assert producer.flush(30) == 0

    def disturb(self, job) -> None:
        next(self.disturbances)(job)

    def _acknowledge(self, job) -> None:
        job.source.ack(job.position)
        partitions = [TopicPartition(self.name, int(number)) for number in job.position]
        with closing(Consumer(self.client_config | {"group.id": self.config.get("group.id", "palm-job")})) as consumer:

            def committed() -> dict[str, int]:
                return {str(one.partition): one.offset for one in consumer.committed(partitions, 30)}

            wait_until(lambda: committed() == job.position, 30, lambda: f"{committed()} is not {job.position}")

    def _add_partition(self, job) -> None:
        """All its records are new, wherever the job has started."""
        reach("a partition is added")
        self.offsets.append(0)
        self.broker.admin.create_partitions([NewPartitions(self.name, len(self.offsets))])[self.name].result()
        self.broker.wait_for(self.name, len(self.offsets))
        job.grow()

    def _delete_unread_record(self, job) -> None:
        if job.counts.total() == len(self.items):
            job.grow()
        job.source.close()
        lost = next(item for item in self.items if item.record.offset >= job.counts[item.lane])
        limit = TopicPartition(self.name, lost.lane, lost.record.offset + 1)
        for deleted in self.broker.admin.delete_records([limit]).values():
            deleted.result()
        if str(lost.lane) in job.position and self.config.get("auto.offset.reset") != "earliest":
            reach("retention deletes an unread record")
            job.restart()
            with pytest.raises(ConnectorError, match=f"no longer has offset {lost.record.offset},"):
                job.read_to_end()
            self.config["auto.offset.reset"] = "earliest"
        # Limit in docs/guarantees.md: "A Kafka source with `"auto.offset.reset": "earliest"` skips records
        # that retention has deleted."
        job.counts[lost.lane] += 1

    def items_in(self, batch) -> list[Item]:
        return [item._replace(lane=item.record.partition) for item in super().items_in(batch)]

    def has_ended(self, batch) -> bool:
        if not self.follow:
            return batch is None
        assert list(batch.partitions) == (
            list(range(len(self.offsets))) if self.partition is None else [self.partition]
        )
        for number, is_at_end in batch.partitions.items():
            assert not is_at_end or batch.position[str(number)] == self.offsets[number], "a backlog is not reported"
        return all(batch.partitions.values())
