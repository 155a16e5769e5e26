"""Writes a named job's results to a Kafka topic."""

from __future__ import annotations

import zlib
from functools import partial
from hashlib import blake2b
from operator import itemgetter
from typing import Any, Sequence

import msgspec

from palm.connectors.kafka.kafka_topic import Topic, library, log
from palm.connectors.row_order import RowOrder
from palm.errors import ResultRejected
from palm.named_jobs.connector import JobContext, Output
from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.records import id_prefix, pack
from palm.named_jobs.row_values import as_text, decode_result, recode_row
from palm.named_jobs.stored_inputs import load_identified_results
from palm.named_jobs.stored_records import RecordKind
from palm.payloads import marks
from palm.payloads.column_types import ColumnType, kind_of, map_scalars
from palm.payloads.declared import StringForm

ID_HEADER = "palm-id"

RECORD_PREFIX = b"\xc1palm-kafka-record\n"
"""The prefix of a result that `Kafka.record` has built. Its first byte is invalid in both UTF-8 and MessagePack."""

_DEFAULT_MAX_MESSAGE_BYTES = 1_000_000
_MIN_MAX_MESSAGE_BYTES = 1000
_RECORD_OVERHEAD_BYTES = 128


class OutgoingRecord(msgspec.Struct, array_like=True):
    value: bytes | None
    key: bytes | None
    headers: list[tuple[str, bytes | None]] = []
    timestamp_ms: int = 0

    @property
    def size_bytes(self) -> int:
        headers_bytes = sum(len(name.encode()) + len(value or b"") + 8 for name, value in self.headers)
        return len(self.value or b"") + len(self.key or b"") + headers_bytes + _RECORD_OVERHEAD_BYTES


_decode_newest = msgspec.msgpack.Decoder(tuple[int, OutgoingRecord]).decode


class KafkaSink:
    """The implementation of `Kafka` as a sink."""

    def __init__(self, topic: Topic, key_field: str | None, job: JobContext) -> None:
        self._job = job
        self._topic = topic
        self._key_field = key_field
        admin = topic.admin()
        topic.partitions(admin)
        self._limit_bytes = int(topic.config.get("message.max.bytes") or self._fetch_limit_bytes(admin))
        # "murmur2_random" puts a key in the same partition as Java producers do.
        defaults = {"enable.idempotence": True, "partitioner": "murmur2_random", "message.timeout.ms": 60_000}
        self._producer = library().Producer(defaults | topic.producer_config | {"message.max.bytes": self._limit_bytes})
        self._recoded: dict[str, tuple[ColumnType, ColumnType]] = {}
        self._written: set[str] = set()
        """The results that reached the topic although their output was rejected. The job sends them again."""

    def write(self, output: Output) -> None:
        """Send the results to the topic, and wait until the brokers have acknowledged them."""
        from palm.connectors.files.formats.writers import (
            foreign_columns,  # imported late: that package imports this one
        )

        self._recoded = {
            name: (column_type, _with_marked_bytes(column_type))
            for name, column_type in foreign_columns(output.types).items()
        }
        records = {id: self._record_of(id, payload, output.form) for id, payload in output}
        for record in records.values():
            if record.size_bytes > self._limit_bytes:
                raise ResultRejected(
                    f"a record of {record.size_bytes} bytes exceeds the topic's limit of {self._limit_bytes} "
                    "(max.message.bytes of the topic, or message.max.bytes in config)"
                )
        errors: list[Any] = []

        def on_delivery(id: str | None, error: Any, _: Any) -> None:
            if error is not None:
                errors.append(error)
            elif id is not None:
                self._written.add(id)

        name = f"{self._topic.name}/{self._topic.partition}/{self._key_field}"
        order = _NewestRecords(self._job, name) if output.ranks else RowOrder(self._job, name)
        if isinstance(order, RowOrder):
            ids, repeats = self._arrange(order, records, output)
        else:
            ids, repeats = order.arrange(records, output.ranks)
        self._check_owner()
        for id in ids:
            if id not in self._written:
                self._produce(records[id], partial(on_delivery, id))
        for record in repeats:
            self._produce(record, partial(on_delivery, None))
        self._producer.flush()  # ends after `message.timeout.ms` at the latest
        for error in errors:
            if error.code() in (error.MSG_SIZE_TOO_LARGE, error.INVALID_RECORD, error.INVALID_TIMESTAMP):
                raise ResultRejected(f"the topic {self._topic.name!r} rejected the result: {error.str()}")
            raise library().KafkaException(error)
        order.save(None)  # if the process dies first, the job repeats this output before it writes another
        self._written -= records.keys()

    def _check_owner(self) -> None:
        """Raise JobTakenOver if another process runs the job, because its records may be newer than these."""
        if self._job.check_owner is not None:
            with self._job.journal.transaction(read_only=True) as tx:
                self._job.check_owner(tx)

    def _arrange(
        self, order: RowOrder, records: dict[str, OutgoingRecord], output: Output
    ) -> tuple[list[str], list[OutgoingRecord]]:
        """Return the ids of the records in source order, and the newer records to write again after them."""
        is_keyed = {id: record.key not in (None, id.encode()) for id, record in records.items()}
        if not (output.sequences and any(is_keyed.values())):
            return list(records), []
        keyed = [(id, sequence) for id, sequence in zip(output.ids, output.sequences, strict=True) if is_keyed[id]]
        rows = [{"key": records[id].key, "id": id} for id, _ in keyed]
        arranged = order.arrange(None, rows, [sequence for _, sequence in keyed], ["key"])
        newer = {row["key"]: later.get("id") for row, later in arranged}
        stored = self._load_results({sequence for sequence in newer.values() if sequence is not None})
        repeats, superseded = [], set()
        for key, sequence in newer.items():
            if sequence is None:
                continue
            results = [self._record_of(id, payload, output.form) for id, payload in stored.get(sequence, ())]
            if same_key := [record for record in results if record.key == key]:
                repeats.append(same_key[-1])
            else:
                log.warning("a result for the key %r is not written: it is older than a result beyond keep=", key)
                superseded.add(key)
        ids = [row["id"] for row, _ in arranged if row["key"] not in superseded]
        return [id for id in records if not is_keyed[id]] + ids, repeats

    def _load_results(self, sequences: set[int]) -> dict[int, list[tuple[str, bytes]]]:
        if not sequences:
            return {}
        job = self._job
        with job.journal.transaction(read_only=True) as tx:
            return load_identified_results(tx, job.id, id_prefix(job.name, job.token), sequences)

    def _fetch_limit_bytes(self, admin: Any) -> int:
        limit = int(self._topic.fetch_setting(admin, "max.message.bytes") or _DEFAULT_MAX_MESSAGE_BYTES)
        return min(max(limit, _MIN_MAX_MESSAGE_BYTES), 1_000_000_000)  # the range that librdkafka accepts

    def _record_of(self, id: str, payload: bytes, form: StringForm) -> OutgoingRecord:
        if payload.startswith(RECORD_PREFIX):
            try:
                record = msgspec.msgpack.decode(payload.removeprefix(RECORD_PREFIX), type=OutgoingRecord)
            except msgspec.DecodeError as error:
                raise ResultRejected(f"the result only begins like a result of Kafka.record: {error}") from error
        else:
            value = _in_json_form(payload, self._recoded)
            key = id.encode() if self._key_field is None else self._key_in(value, form)
            record = OutgoingRecord(value, key)
        record.headers = [*(header for header in record.headers if header[0] != ID_HEADER), (ID_HEADER, id.encode())]
        return record

    def _key_in(self, payload: bytes, form: StringForm) -> bytes:
        result = decode_result(payload, form)
        fields = result if isinstance(result, dict) else {}
        if fields.get(self._key_field) is None:
            known = f" (it has {', '.join(fields):.200})" if fields else ""
            raise ResultRejected(
                f"the result has no value in the field {self._key_field!r} for its record's key{known}"
            )
        return (as_text(fields[self._key_field]) or "").encode()

    def _produce(self, record: OutgoingRecord, on_delivery: Any) -> None:
        produce = partial(self._producer.produce, self._topic.name, record.value, record.key, on_delivery=on_delivery)
        options: dict[str, Any] = {"headers": record.headers, "timestamp": record.timestamp_ms}
        options |= {} if self._topic.partition is None else {"partition": self._topic.partition}
        try:
            produce(**options)
        except BufferError:
            self._producer.flush()
            self._check_owner()  # the wait may have been long
            produce(**options)


def _in_json_form(payload: bytes, columns: dict[str, tuple[ColumnType, ColumnType]]) -> bytes:
    """Give a result the JSON that it has in a file. Its marks stay, because another job may read the topic."""
    recoded = recode_row(payload, columns) if columns else payload
    if recoded is payload or marks.TAB not in payload:
        return recoded
    row, values = marks.parse_marked(payload), marks.parse_marked(recoded)
    return marks.write_marked({name: values[name] if name in columns else value for name, value in row.items()})


def _with_marked_bytes(column_type: ColumnType) -> ColumnType:
    """Return the target for which `recode_row` marks bytes as base64. pydantic would otherwise take them for text."""
    return map_scalars(column_type, lambda scalar: "binary[utf8]" if kind_of(scalar) == "binary" else None)


class _NewestRecords:
    """Does for a stream what `RowOrder` does for other jobs. The journal cannot find a stream's results by their rank,
    so this class stores the newest record of each key itself.
    """

    def __init__(self, job: JobContext, sink: str) -> None:
        self._journal = job.journal
        self._check_owner = job.check_owner
        self._states = JobRecords(job.id, RecordKind.ROW_ORDER)
        self._sink = zlib.crc32(ascii(("newest", sink)).encode())
        self._newest: dict[RecordKey, tuple[int, OutgoingRecord]] = {}

    def arrange(
        self, records: dict[str, OutgoingRecord], ranks: Sequence[int]
    ) -> tuple[list[str], list[OutgoingRecord]]:
        """Return the ids of the records in order, and the newer records to write again after them."""
        keys = {
            id: (self._sink, blake2b(record.key, digest_size=16).digest())
            for id, record in records.items()
            if record.key is not None and record.key != id.encode()
        }
        with self._journal.transaction(read_only=True) as tx:
            stored = self._states.load(tx, set(keys.values()))
        newer = {key: _decode_newest(value) for key, value in stored.items() if value}
        ranked = sorted(zip(ranks, records, strict=True), key=itemgetter(0))
        for rank, id in ranked:
            if id in keys and (keys[id] not in newer or newer[keys[id]][0] <= rank):
                newer.pop(keys[id], None)
                self._newest[keys[id]] = rank, records[id]
        return [id for _, id in ranked], [record for _, record in newer.values()]

    def save(self, tx: None) -> None:
        if self._newest:
            with self._journal.transaction() as open_tx:
                if self._check_owner is not None:  # the next owner may have recorded newer records
                    self._check_owner(open_tx)
                self._states.save(open_tx, [(*key, pack(newest)) for key, newest in self._newest.items()])
