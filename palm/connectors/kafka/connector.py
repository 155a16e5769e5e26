"""`Kafka`, the source and sink for a Kafka topic. It needs confluent-kafka, which the `kafka` extra installs."""

from __future__ import annotations

import copy
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Iterable, Mapping, Protocol, Sequence

import msgspec

from palm.connectors.kafka import kafka_source
from palm.connectors.kafka.kafka_sink import RECORD_PREFIX, KafkaSink, OutgoingRecord
from palm.connectors.kafka.kafka_source import KafkaSource
from palm.connectors.kafka.kafka_topic import OFFSET_RESET, Topic, library, log, normalized_config
from palm.core.pickling import pickled_by_public_name
from palm.core.route import RouteText
from palm.errors import BadRequest, ConnectorError, TooManyFailures
from palm.moved import current_kafka_state
from palm.named_jobs.connector import Batch, Connector, JobContext, Output, is_one_file, replaces_folder
from palm.named_jobs.jobs import NamedJobs
from palm.named_jobs.run import Run
from palm.payloads.codecs import encode_value

if TYPE_CHECKING:
    from concurrent.futures import Future

MAX_PARTITION_JOBS = 10_000
"""The limit on the threads of `run_partitions`, which are started only when needed."""

Headers = Mapping[str, str | bytes | None] | Iterable[tuple[str, str | bytes | None]]


class Client(Protocol):
    """The part of `palm.Client` that `run_partitions` uses. That class is in a higher layer."""

    @property
    def named_jobs(self) -> NamedJobs: ...

    def run(self, name: str, source: Any, route: RouteText, *, into: Any, standby: bool = False) -> Run: ...


@pickled_by_public_name
class Kafka(Connector):
    """A Kafka topic, as the source or sink of a named job.

    As a source, it sends the value of each record, with the id `topic:partition:offset`. Functions find the
    record's key, headers and timestamp in `self.message.record`. The offsets are stored in the journal, and a new job
    starts at the oldest record. The offsets of finished records are also committed to a Kafka consumer group, so that
    tools that monitor consumer lag work.

    As a sink, it writes each result at least once, with a stable id in the header `palm-id`. The last record of a
    key is its last result in source order: if an earlier result arrives later, the newest is written again after it.

    Args:
        servers: The bootstrap servers, such as `"kafka-1:9092,kafka-2:9092"`.
        topic: The topic, which must exist.
        partition: The only partition to read or write. By default, a source reads all partitions.
        follow: Whether a source waits for new records. If False, the job finishes at the end of the topic.
        key: For a sink, the field of each result that becomes the record's key. The default key is the result's id.
        tombstones: Whether a source sends a record without a value as an empty payload. By default it fails.
        config: More librdkafka settings, for example for TLS and SASL. `group.id` defaults to `palm-` followed by the
            job's name. Set `"auto.offset.reset": "latest"` to make a new job start at the end of the topic.

    Raises:
        BadRequest: An argument is invalid, or confluent-kafka is not installed.

    Example:
        client.run("sales", Kafka("kafka:9092", "orders"), "sales.convert", into=Kafka("kafka:9092", "sales"))

    See docs/sources-and-sinks.md#kafka for retention, size limits and takeovers.
    """

    def __init__(
        self,
        servers: str,
        topic: str,
        *,
        partition: int | None = None,
        follow: bool = True,
        key: str | None = None,
        tombstones: bool = False,
        config: Mapping[str, Any] | None = None,
    ) -> None:
        if not (isinstance(servers, str) and servers and isinstance(topic, str) and topic):
            raise BadRequest("Kafka needs the servers and a topic, as in Kafka('localhost:9092', 'clicks')")
        if partition is not None and not (isinstance(partition, int) and partition >= 0):
            raise BadRequest(f"partition is {partition!r}: use a number, starting at 0")
        library()
        self._topic = Topic(servers, topic, partition, normalized_config(config or {}))
        self._follow = follow
        self._key = key
        self._tombstones = tombstones
        self._job_name = ""
        self._source: KafkaSource | None = None
        self._sink: KafkaSink | None = None
        self._stopping: threading.Event | None = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        state = current_kafka_state(state)
        Kafka.__init__(self, state["_topic"].servers, state["_topic"].name)  # sets the attributes that `state` lacks
        vars(self).update(state)

    @staticmethod
    def record(value: Any, *, key: Any = None, headers: Headers = (), timestamp: float | None = None) -> bytes:
        """Build a result that tells a `Kafka` sink exactly which record to write.

        Args:
            value: Bytes, text or a value, as for `Client.call`. None makes the record a tombstone.
            key: The record's key, in the same forms. With None, the record has no key.
            headers: A dict, or `(name, value)` pairs. The sink adds the header `palm-id`.
            timestamp: The record's Unix time in seconds. By default it is the time at which the record is written.

        Returns:
            Bytes that only a `Kafka` sink understands.

        Example:
            def copy(self, value: bytes) -> bytes:
                return Kafka.record(value, key=self.message.record.key)
        """
        pairs = headers.items() if isinstance(headers, Mapping) else headers
        encoded = [(name, _bytes_of(text)) for name, text in pairs]
        record = OutgoingRecord(_bytes_of(value), _bytes_of(key), encoded, round((timestamp or 0) * 1000))
        return RECORD_PREFIX + msgspec.msgpack.encode(record)

    def run_partitions(
        self,
        client: Client,
        name: str,
        route: RouteText,
        *,
        into: Any = None,
        worker: int = 0,
        workers: int = 1,
        standby: bool = False,
        max_failures: int | None = 0,
    ) -> list[Any]:
        """Run one named job for each partition, called `NAME-0`, `NAME-1` and so on, until all have finished.

        To use several processes or machines, make the same call in each with a different `worker`. Each job has its own
        keyed state and windows. If one job fails, the others stop too. A partition that is added to the topic gets a
        job within seconds, which starts at the partition's first record.

        Args:
            client: The client that runs the jobs.
            name: The first part of the jobs' names.
            route: The route of every job.
            into: A sink or a list of sinks. Each job gets its own shallow copy of every sink.
            worker: The number of this process, starting at 0. The process runs every partition with `partition %
                workers == worker`.
            workers: The number of processes that share the topic.
            standby: As for `Client.run`, for each job.
            max_failures: As for `Client.run`, for each job.

        Returns:
            The result of `Client.run` for each job of this process, in the order of the partitions.

        Raises:
            BadRequest: `worker` is not less than `workers`, or a sink's path would make all jobs write to the same
                file, or it has `replace=True`.
            ConnectorError: The brokers cannot be reached, or the topic does not exist.
            TooManyFailures: A job has too many failures. The other jobs first run to their ends.
        """
        if not 0 <= worker < workers:
            raise BadRequest(f"worker is {worker} and workers is {workers}: number the workers from 0")
        sinks = [] if into is None else into if isinstance(into, list | tuple) else [into]
        if any(map(is_one_file, sinks)):
            raise BadRequest("the jobs would overwrite each other's output file: put {id} in its path")
        if any(map(replaces_folder, sinks)):
            raise BadRequest("the jobs would delete each other's output files: omit replace=True, or run a single job")
        with self._topic.translating_errors():
            admin = self._topic.admin()
            numbers = [number for number in self._topic.partitions(admin) if number % workers == worker]
        known_jobs = {job.name for job in client.named_jobs.list()}
        is_first_run = not any(f"{name}-{number}" in known_jobs for number in numbers)
        stopping = threading.Event()

        def run(number: int) -> Any:
            config = {"group.id": f"palm-{name}", **self._topic.user_config}
            if config.get(OFFSET_RESET) == "latest" and not (is_first_run and number in numbers):
                del config[OFFSET_RESET]  # all records of an added partition are new
            source = copy.copy(self)
            source._topic, source._stopping = replace(self._topic, partition=number, user_config=config), stopping
            options: dict[str, Any] = {"standby": True} if standby else {}  # a subclass's `run` may not know them
            if max_failures != 0:
                options["max_failures"] = max_failures
            try:
                return client.run(f"{name}-{number}", source, route, into=list(map(copy.copy, sinks)), **options)
            except TooManyFailures as error:
                return error

        # Imported late, because it imports `queue`, which a user's file of that name would hide.
        from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

        with ThreadPoolExecutor(MAX_PARTITION_JOBS, "palm-partition") as pool:
            try:
                runs: dict[int, Future[Any]] = {number: pool.submit(run, number) for number in numbers}
                while True:
                    ended, running = wait(runs.values(), kafka_source.TOPIC_CHECK_S, FIRST_EXCEPTION)
                    results = [future.result() for future in runs.values() if future in ended]
                    if not (running or self._follow):
                        for result in results:
                            if isinstance(result, TooManyFailures):
                                raise result
                        return results
                    stopping.wait(0 if running else kafka_source.TOPIC_CHECK_S)
                    for number in self._current_partitions(admin) if self._follow else ():
                        if number % workers == worker and number not in runs:
                            runs[number] = pool.submit(run, number)
            finally:
                stopping.set()

    def _current_partitions(self, admin: Any) -> list[int]:
        try:
            return self._topic.partitions(admin)
        except library().KafkaException as error:  # the jobs outlast an outage, so this thread must too
            log.warning("the partitions of the topic %r cannot be listed: %s", self._topic.name, error.args[0].str())
            return []

    def __repr__(self) -> str:
        return self.describe()

    def _palm_is_finite(self) -> bool:
        return not self._follow

    def describe(self) -> str:
        """Internal: identify the topic. Broker addresses are omitted, so that a job can resume after they change."""
        topic = self._topic
        return f"Kafka({topic.name!r}{'' if topic.partition is None else f', partition={topic.partition}'})"

    def open(self, job: JobContext) -> None:
        """Internal: if this object is used as a sink, connect to the brokers and check that the topic exists."""
        self._job_name = job.name
        if job.is_sink:
            with self._topic.translating_errors():
                self._sink = KafkaSink(self._topic, self._key, job)

    def close(self) -> None:
        """Internal: close the Kafka consumer and release the producer."""
        if self._source is not None:
            self._source.close()
        self._source = self._sink = None

    def read(self, position: Any) -> Batch | None:
        """Internal: return the next batch of records after the offsets in `position`."""
        self.check_wanted()
        with self._topic.translating_errors():
            return self._open_source().read(position)

    def check_wanted(self) -> None:
        """Internal: raise if `run_partitions` is stopping its jobs."""
        if self._stopping is not None and self._stopping.is_set():
            raise ConnectorError("the job of another partition has stopped")

    def ack(self, position: Any) -> None:
        """Internal: commit offsets to the consumer group. A failed commit is harmless, because the journal also stores
        the offsets.
        """
        if position:
            with self._topic.translating_errors():
                self._open_source().ack(position)

    def write(self, output: Output) -> None:
        """Internal: send a batch of results to the topic, and wait until the brokers have acknowledged them."""
        assert self._sink is not None, "a job opens its sinks"
        with self._topic.translating_errors():
            self._sink.write(output)

    def replaces_by_key(self, results: Sequence[bytes]) -> bool:
        """Internal: return whether the records may have keys of their own, of which compaction may keep the last."""
        if self._key is None and not any(result.startswith(RECORD_PREFIX) for result in results):
            return False
        return self._topic.fetch_setting(self._topic.admin(), "cleanup.policy") != "delete"

    def _open_source(self) -> KafkaSource:
        if self._source is None:
            group = f"palm-{self._job_name}"
            self._source = KafkaSource(self._topic, group, follow=self._follow, tombstones=self._tombstones)
        return self._source


def _bytes_of(value: Any) -> bytes | None:
    return None if value is None else value.encode() if isinstance(value, str) else encode_value(value)


def is_followed(source: Kafka) -> bool:
    """Whether a source waits for new records. As an attribute, this could collide with a subclass's own."""
    return source._follow
