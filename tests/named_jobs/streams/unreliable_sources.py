"""Sources of each kind that stall, and a stand-in for confluent-kafka whose brokers hang, for simulated streams."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import confluent_kafka
import confluent_kafka.admin
import pytest

from palm import Record, RecordBatch
from palm.connectors.kafka import confirmed_ends, kafka_source, kafka_topic

POLL_S = 0.25


@dataclass
class Log:
    """The events that a producer writes on time, one at each of the `seconds`. Nobody can read them in the `outage`.

    With `flush_s`, the producer is cut off too, and writes what it has buffered so long after the outage.
    """

    name: str
    seconds: list[int]
    elapsed_s: Callable[[], float]
    end_s: float
    outage: range = range(0)
    flush_s: int = 0

    @property
    def is_reachable(self) -> bool:
        return int(self.elapsed_s()) not in self.outage

    def events(self) -> list[dict]:
        return [{"name": f"{self.name}{second}", "at": second} for second in self.seconds]

    def written(self) -> list[dict]:
        now = self.elapsed_s()
        if self.flush_s and self.outage.start <= now < self.outage.stop + self.flush_s:
            now = self.outage.start - 1
        return [event for event in self.events() if event["at"] <= now]

    def wait_until_reachable(self) -> None:
        while not self.is_reachable:
            time.sleep(POLL_S)


def generator_of(log: Log) -> Iterator[dict]:
    for event in log.events():
        time.sleep(max(0, event["at"] - log.elapsed_s()))
        log.wait_until_reachable()
        yield event
    time.sleep(max(0, log.end_s - log.elapsed_s()))


class PollingSource:
    """A source class whose `read` blocks during an outage. With several logs, each is a partition."""

    def __init__(self, *logs: Log) -> None:
        self._logs = logs

    def read(self, position: list[int] | None) -> RecordBatch | None:
        time.sleep(POLL_S)
        offsets = list(position or [0] * len(self._logs))
        events, records = [], {}
        for log in self._logs:
            log.wait_until_reachable()
        for number, log in enumerate(self._logs):
            for event in log.written()[offsets[number] :]:
                records[len(events)] = Record(partition=number)
                events.append(event)
                offsets[number] += 1
        if not events and self._logs[0].elapsed_s() >= self._logs[0].end_s:
            return None
        if len(self._logs) == 1:
            return RecordBatch(events, offsets)
        return RecordBatch(events, offsets, None, records, dict.fromkeys(range(len(self._logs)), True))

    def ack(self, position: list[int]) -> None:
        pass


def serve_topics(patch: pytest.MonkeyPatch, topics: dict[str, list[Log]]) -> None:
    """Make `KafkaSource` read these logs. Each is a partition, on a broker of its own that hangs during the outage."""
    library = SimpleNamespace(
        Consumer=lambda settings: _Consumer(topics),
        TopicPartition=_Partition,
        TopicCollection=list,
        KafkaException=confluent_kafka.KafkaException,
        admin=SimpleNamespace(AdminClient=lambda settings: _Admin(topics), OffsetSpec=confluent_kafka.admin.OffsetSpec),
    )
    for module in confirmed_ends, kafka_source, kafka_topic:
        patch.setattr(module, "library", lambda: library)


class _Partition(NamedTuple):
    topic: str
    partition: int
    offset: int = -1


class _Answer:
    """The future of a request, which is answered once all of its brokers are reachable."""

    def __init__(self, logs: list[Log], answer: Callable[[], Any]) -> None:
        self._logs, self._answer = logs, answer

    def done(self) -> bool:
        return all(log.is_reachable for log in self._logs)

    def result(self, timeout: float = 1e9) -> Any:
        stop_at = time.monotonic() + timeout
        while not self.done():
            if time.monotonic() >= stop_at:
                raise TimeoutError
            time.sleep(0.05)
        return self._answer()


class _Admin:
    def __init__(self, topics: dict[str, list[Log]]) -> None:
        self._topics = topics

    def describe_topics(self, names: list[str], request_timeout: float) -> dict[str, _Answer]:
        logs = self._topics[names[0]]
        description = SimpleNamespace(topic_id=confluent_kafka.Uuid(1, 1), partitions=logs)
        return {names[0]: _Answer(logs[:1], lambda: description)}

    def list_offsets(self, wanted: dict[_Partition, Any], request_timeout: float) -> dict[_Partition, _Answer]:
        logs = {partition: self._topics[partition.topic][partition.partition] for partition in wanted}
        return {
            partition: _Answer(list(logs.values()), lambda log=log: SimpleNamespace(offset=len(log.written())))
            for partition, log in logs.items()
        }


class _Consumer:
    """As in librdkafka, a partition's end is reported once, and a broker that hangs gives no error."""

    def __init__(self, topics: dict[str, list[Log]]) -> None:
        self._topics = topics
        self._logs: list[Log] = []
        self._offsets: dict[int, int] = {}
        self._reported_ends: dict[int, int] = {}
        self._cached_ends: dict[int, int] = {}

    def list_topics(self, name: str, timeout_s: float) -> Any:
        self._logs = self._topics[name]
        self._logs[0].wait_until_reachable()
        return SimpleNamespace(topics={name: SimpleNamespace(error=None, partitions=range(len(self._logs)))})

    def get_watermark_offsets(self, partition: _Partition, timeout_s: float = 0, cached: bool = False) -> tuple:
        return 0, self._cached_ends.get(partition.partition, -1)

    def assign(self, partitions: list[_Partition]) -> None:
        self._offsets = {partition.partition: partition.offset for partition in partitions}

    def poll(self, timeout_s: float) -> Any:
        stop_at = time.monotonic() + timeout_s
        while (message := self._next_message()) is None and time.monotonic() < stop_at:
            time.sleep(POLL_S)
        return message

    def _next_message(self) -> Any:
        for number, offset in self._offsets.items():
            if not self._logs[number].is_reachable:
                continue
            events = self._logs[number].written()
            self._cached_ends[number] = len(events)
            if offset < len(events):
                self._offsets[number] += 1
                return _message(number, offset, value=json.dumps(events[offset]).encode())
            if self._reported_ends.get(number) != offset:
                self._reported_ends[number] = offset
                end = confluent_kafka.KafkaError(confluent_kafka.KafkaError._PARTITION_EOF)
                return _message(number, offset, error=end)
        return None


def _message(partition: int, offset: int, value: bytes | None = None, error: Any = None) -> Any:
    fields = {"partition": partition, "offset": offset, "value": value, "error": error}
    fields |= {"key": None, "headers": None, "timestamp": (0, 0)}
    return SimpleNamespace(**{name: lambda field=field: field for name, field in fields.items()})
