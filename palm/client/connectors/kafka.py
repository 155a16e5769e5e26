"""`Kafka`, the source and sink for a Kafka topic. It needs confluent-kafka, which the `kafka` extra installs."""

from __future__ import annotations

import copy
import logging
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Iterable, Iterator, Mapping

from palm.client.durable.connector import Batch, Connector, JobContext, Output, Unreadable
from palm.client.durable.row_values import as_text, decode_result
from palm.core.route import RouteText
from palm.errors import BadRequest, ConnectorError, ResultRejected

if TYPE_CHECKING:
    from palm.client.client import Client

ID_HEADER = "palm-id"
BATCH_RECORDS = 4096
BATCH_BYTES = 4 << 20
POLL_TIMEOUT_S = 0.5
REQUEST_TIMEOUT_MS = 15_000
"""The default for `socket.timeout.ms`, which also limits how long a job waits for the brokers when it starts."""
PARTITION_CHECK_S = 30.0
_DEFAULT_MAX_MESSAGE_BYTES = 1_000_000
_RECORD_OVERHEAD_BYTES = 128

_log = logging.getLogger("palm.kafka")


class Kafka(Connector):
    """A Kafka topic, as the source or sink of a named job.

    As a source, it sends the value of each record, with the id `topic:partition:offset`. The offsets are stored in the
    journal, and a new job starts at the oldest record. The offsets of finished records are also committed to a Kafka
    consumer group, so that tools that monitor consumer lag work.

    As a sink, it writes each result at least once, with a stable id in the header `palm-id`.

    Args:
        servers: The bootstrap servers, such as `"kafka-1:9092,kafka-2:9092"`.
        topic: The topic, which must exist.
        partition: The only partition to read or write. By default, a source reads all partitions.
        follow: Whether a source waits for new records. If False, the job finishes at the end of the topic.
        key: For a sink, the field of each result that becomes the record's key. The default key is the result's id.
        config: More librdkafka settings, for example for TLS and SASL. `group.id` defaults to `palm-` followed by the
            job's name. Set `"auto.offset.reset": "latest"` to make a new job start at the end of the topic.

    Raises:
        BadRequest: An argument is invalid, or confluent-kafka is not installed.
    """

    def __init__(
        self,
        servers: str,
        topic: str,
        *,
        partition: int | None = None,
        follow: bool = True,
        key: str | None = None,
        config: Mapping[str, Any] | None = None,
    ) -> None:
        if not (isinstance(servers, str) and servers and isinstance(topic, str) and topic):
            raise BadRequest("Kafka needs the servers and a topic, as in Kafka('localhost:9092', 'clicks')")
        if partition is not None and not (isinstance(partition, int) and partition >= 0):
            raise BadRequest(f"partition is {partition!r}: use a number, starting at 0")
        _import_kafka()
        self._topic = topic
        self._partition = partition
        self._follow = follow
        self._key = key
        self._config = {
            "bootstrap.servers": servers,
            "socket.timeout.ms": REQUEST_TIMEOUT_MS,
            "enable.metrics.push": False,
            "logger": _log,
            **(config or {}),
        }
        self._timeout_s = int(self._config["socket.timeout.ms"]) / 1000
        self._job_name = ""
        self._consumer: Any = None
        self._producer: Any = None
        self._offsets: dict[str, int] = {}
        """The next offset to read in each assigned partition. A copy of this dict serves as the source's position."""
        self._partitions_at_end: set[int] = set()
        self._next_check_at = 0.0
        self._stopping: threading.Event | None = None

    def run_partitions(
        self, client: Client, name: str, route: RouteText, *, into: Any = None, worker: int = 0, workers: int = 1
    ) -> list[Any]:
        """Run one named job for each partition, called `NAME-0`, `NAME-1` and so on, until all have finished.

        To use several processes or machines, make the same call in each with a different `worker`. Each job has its own
        keyed state and windows. If one job fails, the others stop too.

        Args:
            client: The client that runs the jobs.
            name: The first part of the jobs' names.
            route: The route of every job.
            into: A sink or a list of sinks. Each job gets its own shallow copy of every sink.
            worker: The number of this process, starting at 0. The process runs every partition with `partition %
                workers == worker`.
            workers: The number of processes that share the topic.

        Returns:
            The result of `Client.run` for each job of this process, in the order of the partitions.

        Raises:
            BadRequest: `worker` is not less than `workers`, or a sink's path would make all jobs write to the same
                file.
            ConnectorError: The brokers cannot be reached, or the topic does not exist.
        """
        if not 0 <= worker < workers:
            raise BadRequest(f"worker is {worker} and workers is {workers}: number the workers from 0")
        sinks = [] if into is None else into if isinstance(into, list | tuple) else [into]
        if any(getattr(sink, "is_one_file", False) for sink in sinks):
            raise BadRequest("the jobs would overwrite each other's output file: put {id} in its path")
        with self._translate_errors():
            numbers = self._partitions(_import_kafka().Producer(self._producer_config()))
        stopping = threading.Event()

        def run(number: int) -> Any:
            source = copy.copy(self)
            source._partition, source._stopping = number, stopping
            source._config = {"group.id": f"palm-{name}", **self._config}
            return client.run(f"{name}-{number}", source, route, into=list(map(copy.copy, sinks)))

        # Imported late, because it imports `queue`, which a user's file of that name would hide.
        from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

        with ThreadPoolExecutor(len(numbers), "palm-partition") as pool:
            try:
                runs = [pool.submit(run, number) for number in numbers if number % workers == worker]
                for ended in wait(runs, return_when=FIRST_EXCEPTION).done:
                    ended.result()
            finally:
                stopping.set()
        return [future.result() for future in runs]

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Internal: identify the topic. Broker addresses are omitted, so that a job can resume after they change."""
        return f"Kafka({self._topic!r}{'' if self._partition is None else f', partition={self._partition}'})"

    def open(self, job: JobContext) -> None:
        """Internal: if this object is used as a sink, connect to the brokers and check that the topic exists."""
        self._job_name = job.name
        if job.is_sink:
            with self._translate_errors():
                self._producer = _import_kafka().Producer(self._producer_config())
                self._partitions(self._producer)

    def close(self) -> None:
        """Internal: close the Kafka consumer and release the producer."""
        if self._consumer is not None:
            self._consumer.close()
        self._consumer = self._producer = None

    def read(self, position: Any) -> Batch | None:
        """Internal: return the next batch of records after the offsets in `position`."""
        if self._stopping is not None and self._stopping.is_set():
            raise ConnectorError("the job of another partition has stopped")
        with self._translate_errors():
            if self._consumer is None or position != self._offsets:
                self._assign(position)
                return Batch([], dict(self._offsets))  # an empty batch makes the job save its starting offsets
            if not self._follow and len(self._partitions_at_end) == len(self._offsets):
                return None
            if self._partition is None and self._follow and time.monotonic() > self._next_check_at:
                self._add_new_partitions()
            return self._read_batch()

    def ack(self, position: Any) -> None:
        """Internal: commit offsets to the consumer group. A failed commit is harmless, because the journal also stores
        the offsets.
        """
        if position:
            with self._translate_errors():
                self._connect().commit(offsets=self._topic_partitions(position), asynchronous=True)

    def write(self, output: Output) -> None:
        """Internal: send a batch of results to the topic, and wait until the brokers have acknowledged them."""
        records = [(id, self._key_of(id, payload, output), payload) for id, payload in output]
        limit = int(self._config.get("message.max.bytes", _DEFAULT_MAX_MESSAGE_BYTES))
        for id, key, payload in records:
            if len(id) + len(key) + len(payload) + _RECORD_OVERHEAD_BYTES > limit:
                raise ResultRejected(f"a result of {len(payload)} bytes exceeds Kafka's message.max.bytes of {limit}")
        with self._translate_errors():
            self._produce(records)

    def _connect(self) -> Any:
        if self._consumer is None:
            settings = {"group.id": f"palm-{self._job_name}", "fetch.wait.max.ms": 100, **self._config}
            # By default, librdkafka would silently skip records that retention has deleted.
            skips_deleted = settings.get("auto.offset.reset") == "earliest"
            settings |= {"auto.offset.reset": "earliest" if skips_deleted else "error", "enable.auto.commit": False}
            self._consumer = _import_kafka().Consumer(settings | {"enable.partition.eof": not self._follow})
            self._offsets = {}
        return self._consumer

    def _assign(self, position: Any) -> None:
        consumer = self._connect()
        offsets = dict(position or {})
        from_end = position is None and self._config.get("auto.offset.reset") == "latest"
        for partition_number in self._partitions(consumer):
            if str(partition_number) not in offsets:
                partition = _import_kafka().TopicPartition(self._topic, partition_number)
                offsets[str(partition_number)] = consumer.get_watermark_offsets(partition, self._timeout_s)[from_end]
        consumer.assign(self._topic_partitions(offsets))
        self._offsets, self._partitions_at_end, self._next_check_at = (
            offsets,
            set(),
            time.monotonic() + PARTITION_CHECK_S,
        )

    def _add_new_partitions(self) -> None:
        self._next_check_at = time.monotonic() + PARTITION_CHECK_S
        try:
            if len(self._partitions(self._consumer)) > len(self._offsets):
                self._assign(self._offsets)
        except _import_kafka().KafkaException as error:  # the consumer reconnects by itself
            _log.warning("the partitions of the topic %r cannot be listed: %s", self._topic, error.args[0].str())

    def _read_batch(self) -> Batch:
        payloads: list[bytes | Unreadable] = []
        ids: list[str] = []
        size = 0
        for record in self._waiting_records():
            if (error := record.error()) is not None:
                self._on_error(error, record.partition())
                continue
            partition_number, offset, value = record.partition(), record.offset(), record.value()
            self._offsets[str(partition_number)] = offset + 1
            ids.append(f"{self._topic}:{partition_number}:{offset}")
            payloads.append(Unreadable(f"the record {ids[-1]} is a tombstone") if value is None else value)
            size += len(value or b"")
            if size >= BATCH_BYTES or len(ids) == BATCH_RECORDS:
                break
        return Batch(payloads, dict(self._offsets), ids)

    def _waiting_records(self) -> Iterator[Any]:
        record = self._consumer.poll(POLL_TIMEOUT_S)
        while record is not None:
            yield record
            record = self._consumer.poll(0)

    def _on_error(self, error: Any, partition_number: int) -> None:
        if error.code() == error._PARTITION_EOF:
            self._partitions_at_end.add(partition_number)
        elif error.code() == error._AUTO_OFFSET_RESET:
            raise ConnectorError(
                f"partition {partition_number} of the topic {self._topic!r} no longer has offset "
                f"{self._offsets[str(partition_number)]}, "
                "so records were deleted before the job read them: to continue with the oldest remaining record, pass "
                "config={'auto.offset.reset': 'earliest'}"
            )
        elif error.retriable() or error.code() in (error._TRANSPORT, error._ALL_BROKERS_DOWN, error._TIMED_OUT):
            _log.warning("reading the topic %r will be retried: %s", self._topic, error.str())
        else:
            raise _import_kafka().KafkaException(error)

    def _key_of(self, id: str, payload: bytes, output: Output) -> bytes:
        value = id if self._key is None else decode_result(payload, output.form)
        key = value.get(self._key) if isinstance(value, dict) else id if self._key is None else None
        if key is None:
            raise ResultRejected(f"the result {payload!r:.60} has no field {self._key!r} for the key of its record")
        return (as_text(key) or "").encode()

    def _produce(self, records: Iterable[tuple[str, bytes, bytes]]) -> None:
        errors: list[Any] = []
        options: dict[str, Any] = {"on_delivery": lambda error, record: errors.append(error)}
        options |= {} if self._partition is None else {"partition": self._partition}
        for id, key, payload in records:
            try:
                self._producer.produce(self._topic, payload, key, headers={ID_HEADER: id}, **options)
            except BufferError:
                self._producer.flush()
                self._producer.produce(self._topic, payload, key, headers={ID_HEADER: id}, **options)
        self._producer.flush()  # ends after `message.timeout.ms` at the latest
        for error in filter(None, errors):
            if error.code() in (error.MSG_SIZE_TOO_LARGE, error.INVALID_RECORD):
                raise ResultRejected(f"the topic {self._topic!r} rejected the result: {error.str()}")
            raise _import_kafka().KafkaException(error)

    def _producer_config(self) -> dict[str, Any]:
        settings = {
            name: value for name, value in self._config.items() if name not in ("group.id", "auto.offset.reset")
        }
        # "murmur2_random" puts a key in the same partition as Java producers do.
        return {"enable.idempotence": True, "partitioner": "murmur2_random", "message.timeout.ms": 60_000, **settings}

    def _partitions(self, client: Any) -> list[int]:
        topic = client.list_topics(self._topic, self._timeout_s).topics[self._topic]
        if topic.error is not None:
            raise _import_kafka().KafkaException(topic.error)
        if self._partition is not None and self._partition not in topic.partitions:
            count = len(topic.partitions)
            raise BadRequest(
                f"partition is {self._partition}, but the topic {self._topic!r} has partitions 0 to {count - 1}"
            )
        return sorted(topic.partitions) if self._partition is None else [self._partition]

    def _topic_partitions(self, offsets: Mapping[str, int]) -> list[Any]:
        return [_import_kafka().TopicPartition(self._topic, int(number), offset) for number, offset in offsets.items()]

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except _import_kafka().KafkaException as error:
            servers = self._config["bootstrap.servers"]
            raise ConnectorError(
                f"the Kafka topic {self._topic!r} at {servers} cannot be used: {error.args[0].str()}"
            ) from error


def _import_kafka() -> Any:
    try:
        import confluent_kafka
    except ImportError as error:
        raise BadRequest(f"Kafka needs confluent-kafka: pip install 'palm-cluster[kafka]' ({error})") from error
    return confluent_kafka
