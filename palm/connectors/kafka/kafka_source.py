"""Reads a Kafka topic from the offsets that a named job has stored."""

from __future__ import annotations

import math
import time
from typing import Any, Iterator, Mapping

from palm.connectors.kafka.confirmed_ends import ANSWER_WAIT_S, ConfirmedEnds
from palm.connectors.kafka.kafka_topic import OFFSET_RESET, Topic, library, log
from palm.errors import ConnectorError, JobChanged
from palm.named_jobs.connector import RecordBatch
from palm.named_jobs.unreadable import Unreadable
from palm.wire.source_record import Record

BATCH_RECORDS = 4096
BATCH_BYTES = 4 << 20
POLL_TIMEOUT_S = 0.5

TOPIC_CHECK_S = 5.0
"""How often a job checks whether its topic has more partitions, or has been created again."""


class KafkaSource:
    """The implementation of `Kafka` as a source. A position maps each partition to the next offset to read."""

    def __init__(self, topic: Topic, group: str, *, follow: bool, tombstones: bool) -> None:
        settings = {"group.id": group, "fetch.wait.max.ms": 100, **topic.config}
        self._starts_at_end = settings.get(OFFSET_RESET) == "latest"
        # By default, librdkafka would silently skip records that retention has deleted.
        skips_deleted = settings.get(OFFSET_RESET) == "earliest"
        settings |= {OFFSET_RESET: "earliest" if skips_deleted else "error", "enable.auto.commit": False}
        self._consumer = library().Consumer(settings | {"enable.partition.eof": True})
        self._admin = topic.admin()
        self._topic = topic
        self._follow = follow
        self._tombstones = tombstones
        self._topic_id = ""
        self._offsets: dict[str, int] = {}
        self._ends: dict[int, int] = {}
        """The offset at which each partition ended when it was last read to its end."""
        self._confirmed_ends = ConfirmedEnds(topic, self._admin)
        self._stops: dict[str, int] = {}
        """The offset up to which a job with `follow=False` reads each partition."""
        self._next_check_at = 0.0
        self._description: Any = None
        """The future of a check of the topic that has not been answered yet."""

    def close(self) -> None:
        self._consumer.close()

    def read(self, position: Any) -> RecordBatch | None:
        if position != self._offsets:
            self._assign(position)
            return self._batch([], [], [])  # an empty batch makes the job save its starting offsets
        if not self._follow and all(at >= self._stops.get(key, math.inf) for key, at in self._offsets.items()):
            return None
        if time.monotonic() > self._next_check_at:
            self._check_topic()
        return self._read_batch()

    def ack(self, position: Any) -> None:
        self._consumer.commit(offsets=self._topic_partitions(position), asynchronous=True)

    def _assign(self, position: Any) -> None:
        offsets, topic = dict(position or {}), self._topic
        for number in topic.partitions(self._consumer):
            if str(number) not in offsets:
                bounds = self._consumer.get_watermark_offsets(self._partition(number), topic.timeout_s)
                offsets[str(number)] = bounds[position is None and self._starts_at_end]
        self._fetch_topic_id()
        self._consumer.assign(self._topic_partitions(offsets))
        self._offsets, self._ends = offsets, {}

    def _describe_topic(self) -> Any:
        topics = library().TopicCollection([self._topic.name])
        [future] = self._admin.describe_topics(topics, request_timeout=self._topic.timeout_s).values()
        return future

    def _fetch_topic_id(self) -> None:
        self._note_description(self._describe_topic().result())

    def _note_description(self, description: Any) -> None:
        id = description.topic_id
        self._topic_id = str(id) if id.get_least_significant_bits() else ""  # brokers before 2.8 have no topic ids
        self._description = None
        self._next_check_at = time.monotonic() + TOPIC_CHECK_S

    def _check_topic(self) -> None:
        """Look for a new topic id and new partitions. A read that waited long for this could not report an outage."""
        wait_s = 0.0
        if self._description is None:
            self._description = self._describe_topic()
            wait_s = ANSWER_WAIT_S
        try:
            description = self._description.result(wait_s)
            self._note_description(description)
            if self._follow and self._topic.partition is None and len(description.partitions) > len(self._offsets):
                self._assign(self._offsets)
        except TimeoutError:
            pass  # a later read collects the answer
        except library().KafkaException as error:  # the consumer reconnects by itself
            self._description = None
            self._next_check_at = time.monotonic() + TOPIC_CHECK_S
            log.warning("the topic %r cannot be described: %s", self._topic.name, error.args[0].str())
            self._topic.refresh_metadata(self._admin)

    def _read_batch(self) -> RecordBatch:
        payloads: list[bytes | Unreadable] = []
        ids: list[str] = []
        records: list[Record] = []
        size = 0
        for message in self._waiting_messages():
            if message.error() is not None:
                self._on_error(message)
                continue
            record, value = _record_of(message), message.value()
            if message.offset() < self._offsets[str(record.partition)]:
                self._fetch_topic_id()  # the topic may have been created again
            self._offsets[str(record.partition)] = message.offset() + 1
            records.append(record)
            ids.append(f"{self._topic.name}:{record.partition}:{record.offset}")
            if value is None and not self._tombstones:
                payloads.append(Unreadable(f"the record {ids[-1]} is a tombstone: to receive it, pass tombstones=True"))
            else:
                payloads.append(value or b"")
            size += len(value or b"") + len(record.key or b"")
            if size >= BATCH_BYTES or len(ids) == BATCH_RECORDS:
                break
        return self._batch(payloads, ids, records)

    def _batch(self, payloads: list[bytes | Unreadable], ids: list[str], records: list[Record]) -> RecordBatch:
        partitions = self._confirm_ends()
        return RecordBatch(payloads, dict(self._offsets), ids, dict(enumerate(records)), partitions, self._topic_id)

    def _confirm_ends(self) -> dict[int, bool]:
        """Return whether each partition has been read to the end that its broker reports now."""
        are_at_end = dict.fromkeys(map(int, self._offsets), False)
        candidates = list(filter(self._seems_at_end, are_at_end))
        if candidates:  # a job that is catching up sends no requests
            ends = self._confirmed_ends.fetch(are_at_end)
            for number in candidates:
                are_at_end[number] = number in ends and ends[number] <= self._ends[number]
        return are_at_end

    def _seems_at_end(self, number: int) -> bool:
        # librdkafka fetches ahead, so its cached end offset shows records that `poll` has not returned yet.
        _, end = self._consumer.get_watermark_offsets(self._partition(number), cached=True)
        return number in self._ends and max(end, self._offsets[str(number)]) <= self._ends[number]

    def _waiting_messages(self) -> Iterator[Any]:
        message = self._consumer.poll(POLL_TIMEOUT_S)
        while message is not None:
            yield message
            message = self._consumer.poll(0)

    def _on_error(self, message: Any) -> None:
        error, number = message.error(), message.partition()
        if error.code() == error._PARTITION_EOF:
            # Transaction markers and aborted records have offsets, but are never delivered.
            self._offsets[str(number)] = max(self._offsets[str(number)], message.offset())
            self._ends[number] = message.offset()
            # An open transaction also gives this event, and holds back the committed records after its first one.
            _, end = self._consumer.get_watermark_offsets(self._partition(number), cached=True)
            self._stops.setdefault(str(number), end)
        elif error.code() == error._AUTO_OFFSET_RESET:
            known_id = self._topic_id
            self._fetch_topic_id()
            if self._topic_id != known_id:
                raise JobChanged(
                    f"its topic {self._topic.name!r} was deleted and created again, so its offsets are void"
                )
            raise ConnectorError(
                f"partition {number} of the topic {self._topic.name!r} no longer has offset "
                f"{self._offsets[str(number)]}, so records were deleted before the job read them: to continue with the "
                "oldest remaining record, pass config={'auto.offset.reset': 'earliest'}"
            )
        elif error.retriable() or error.code() in (error._TRANSPORT, error._ALL_BROKERS_DOWN, error._TIMED_OUT):
            log.warning("reading the topic %r will be retried: %s", self._topic.name, error.str())
        else:
            raise library().KafkaException(error)

    def _partition(self, number: int) -> Any:
        return library().TopicPartition(self._topic.name, number)

    def _topic_partitions(self, offsets: Mapping[str, int]) -> list[Any]:
        return [library().TopicPartition(self._topic.name, int(number), offset) for number, offset in offsets.items()]


def _record_of(message: Any) -> Record:
    timestamp_type, timestamp_ms = message.timestamp()
    return Record(
        key=message.key(),
        headers=tuple(message.headers() or ()),
        timestamp=timestamp_ms / 1000 if timestamp_type and timestamp_ms >= 0 else None,
        partition=message.partition(),
        offset=message.offset(),
        is_tombstone=message.value() is None,
    )
