"""`Kafka` as a source and a sink, against a real broker."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pyarrow.parquet
import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec
from hypothesis import example, given
from hypothesis import strategies as st

from palm import Client, ConnectorError, Files, Kafka
from palm.cli.main import main
from palm.connectors.kafka import kafka_source
from palm.connectors.kafka.kafka_topic import Topic
from palm.errors import BadRequest, HarnessError, JobChanged, ResultRejected, TooManyFailures, UnreadableRecord
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext
from palm.testing import Simulation
from tests.connectors import stream_servers
from tests.connectors.generation import generated
from tests.connectors.inputs import Partitions
from tests.connectors.test_model_of_sources import Job, shrink_limits
from tests.support.cluster import Cluster, wait_until
from tests.support.etcd import free_ports
from tests.support.examples_from_seeds import random_examples
from tests.support.letters import Letters


class Broker:
    """Creates, fills and reads topics without PALM."""

    def __init__(self, servers: str) -> None:
        self.servers = servers
        self._config = {"bootstrap.servers": servers, "enable.metrics.push": False}
        self.admin = AdminClient(self._config | {"allow.auto.create.topics": False})

    def topic(self, *partitions: list[bytes | None], name: str = "", config: dict[str, str] | None = None) -> str:
        name = name or uuid.uuid4().hex
        self.admin.create_topics([NewTopic(name, len(partitions), config=config or {})])[name].result()
        self.wait_for(name, len(partitions))
        for number, values in enumerate(partitions):
            self.append(name, number, values)
        return name

    def wait_for(self, topic: str, count: int) -> None:
        wait_until(lambda: len(self.admin.list_topics(topic, 30).topics[topic].partitions) == count, 30, lambda: topic)

    def append(self, topic: str, partition: int, values: list[bytes | None], **options: Any) -> None:
        producer = Producer(self._config | {"enable.idempotence": True})
        for value in values:
            producer.produce(topic, value, partition=partition, **options)
        assert producer.flush(30) == 0

    def records(self, topic: str) -> list[Any]:
        consumer = Consumer(self._config | {"group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10})
        consumer.assign([TopicPartition(topic, 0, 0)])
        records = []
        while not (record := consumer.poll(30)).error():
            records.append(record)
        consumer.close()
        return records

    def committed(self, group: str, topic: str) -> int:
        consumer = Consumer(self._config | {"group.id": group})
        [partition] = consumer.committed([TopicPartition(topic, 0)], 30)
        consumer.close()
        return max(partition.offset, 0)

    def stores_offsets(self) -> bool:
        """A new broker creates its topic for offsets on first use, and rejects requests until that is loaded."""
        consumer = Consumer(self._config | {"group.id": "test"})
        try:
            consumer.committed([TopicPartition("any", 0)], 30)
        except KafkaException:
            return False
        finally:
            consumer.close()
        return True


@pytest.fixture(scope="module")
def broker(kafka_servers: str) -> Broker:
    broker = Broker(kafka_servers)
    wait_until(broker.stores_offsets, 60, lambda: "the broker has no group coordinator", 0.3)
    return broker


@pytest.fixture
def client(letters: Cluster, tmp_path: Path) -> Iterator[Client]:
    with Client(letters.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as new_client:
        yield new_client


@pytest.fixture(scope="module")
def served(letters: Cluster) -> None:
    for server in ("Users", "Minutes", "Relay", "Payments", "Totals", "Updates"):
        letters.serve(script=f"{stream_servers.__file__}:{server}")


def numbers(start: int, stop: int) -> list[bytes | None]:
    return [b"%d" % number for number in range(start, stop)]


def test_a_killed_job_continues_and_repeats_only_under_the_same_ids(
    broker: Broker, letters: Cluster, client: Client, tmp_path: Path
) -> None:
    """The group's offset never passes a message without an outcome in the journal."""
    source, sink = broker.topic([*[b"0"] * 200, b"0.5", b"0"]), broker.topic([])
    files = ["--in", f"kafka://{broker.servers}/{source}", "--out", f"kafka://{broker.servers}/{sink}"]
    job = letters.start("job", "letters.doze", "--name", source, "--journal", f"{tmp_path}/journal.db", *files)
    wait_until(lambda: broker.committed(f"palm-{source}", source) == 202, 60, lambda: job.output, 0.3)
    assert client.named_jobs.info(source).ledger.delivered == 202
    broker.append(source, 0, [b"2", *[b"0"] * 97])
    wait_until(lambda: client.named_jobs.info(source).ledger.sent == 300, 60, lambda: job.output)
    job.kill()
    ended = {outcome.sequence for outcome in client.named_jobs.outcomes(source)}
    assert ended >= set(range(broker.committed(f"palm-{source}", source)))

    run = client.run(
        source, Kafka(broker.servers, source, follow=False), "letters.doze", into=Kafka(broker.servers, sink)
    )
    ids = [f"{source}:0:{offset}" for offset in range(300)]
    assert [outcome.id for outcome in run.outcomes()] == ids and run.ledger.delivered == 300
    assert {dict(record.headers())["palm-id"].decode() for record in broker.records(sink)} == set(ids)
    assert broker.committed(f"palm-{source}", source) == 300


def test_each_partition_gets_a_job_and_workers_share_them(broker: Broker, client: Client, tmp_path: Path) -> None:
    clicks = Kafka(broker.servers, broker.topic(numbers(0, 5), numbers(5, 9), []), follow=False)
    into = Files(tmp_path / "out/{id}.txt")
    runs = [clicks.run_partitions(client, "c", "letters.echo", into=into, worker=n, workers=2) for n in (0, 1)]
    assert [[(run.name, run.ledger.delivered) for run in own] for own in runs] == [
        [("c-0", 5), ("c-2", 0)],
        [("c-1", 4)],
    ]
    assert sorted(line for path in (tmp_path / "out").iterdir() for line in path.read_bytes().split()) == numbers(0, 9)
    with pytest.raises(BadRequest, match="overwrite each other"):
        clicks.run_partitions(client, "c", "letters.echo", into=Files(tmp_path / "one.txt"))


def test_max_failures_applies_to_each_partition(broker: Broker, client: Client) -> None:
    clicks = Kafka(broker.servers, broker.topic([b"1", b"3"], [b"2", b"5"]), follow=False)
    with pytest.raises(TooManyFailures, match="'c-0' has 2 failures"):
        clicks.run_partitions(client, "c", "letters.odd", max_failures=1)
    assert [job.state for job in client.named_jobs.list()] == ["finished", "finished"]
    assert [run.ledger.failed for run in clicks.run_partitions(client, "c", "letters.odd", max_failures=2)] == [2, 1]


def test_the_failure_of_one_partitions_job_stops_the_others(broker: Broker, client: Client) -> None:
    class Broken:
        def write(self, output: Any) -> None:
            raise OSError("the sink is broken")

    clicks = Kafka(broker.servers, broker.topic([], [b"1"]))
    with pytest.raises(OSError, match="the sink is broken"):
        clicks.run_partitions(client, "c", "letters.echo", into=Broken())
    assert [job.state for job in client.named_jobs.list()] == ["stopped", "stopped"]


def test_standby_takes_over_the_jobs_of_all_partitions(broker: Broker, client: Client) -> None:
    writing, may_fail, written = threading.Semaphore(0), threading.Event(), set()

    class Sink:
        def __init__(self, is_broken: bool) -> None:
            self.is_broken = is_broken

        def write(self, output: Any) -> None:
            if self.is_broken:
                writing.release()
                may_fail.wait(120)
                raise OSError("the sink is broken")
            written.update(output.payloads)

    clicks = Kafka(broker.servers, broker.topic(numbers(0, 5), numbers(5, 9)), follow=False)
    with ThreadPoolExecutor(2) as pool:
        owner = pool.submit(clicks.run_partitions, client, "c", "letters.echo", into=Sink(True), standby=True)
        assert writing.acquire(timeout=60) and writing.acquire(timeout=60)
        standby = pool.submit(clicks.run_partitions, client, "c", "letters.echo", into=Sink(False), standby=True)
        try:
            assert not wait([standby], 2).done and not written
        finally:
            may_fail.set()
        assert isinstance(owner.exception(), OSError)
        assert [run.ledger.delivered for run in standby.result()] == [5, 4] and written == set(numbers(0, 9))


def test_tombstones_and_results_that_kafka_cannot_take_fail_alone(broker: Broker, client: Client) -> None:
    large = json.dumps({"user": "x" * 2000}).encode()
    source, sink = broker.topic([b'{"user": "ann"}', None, large, b"{}", b'{"user": 7}']), broker.topic([])
    into = Kafka(broker.servers, sink, key="user", config={"message.max.bytes": 2000})
    run = client.run("job", Kafka(broker.servers, source, follow=False), "letters.echo", into=into, max_failures=None)
    assert [type(outcome.error) for outcome in run.failures()] == [UnreadableRecord, ResultRejected, ResultRejected]
    assert sorted(record.key() for record in broker.records(sink)) == [b"7", b"ann"]


def read_until(source: Kafka, position: Any, count: int) -> list[bytes]:
    source.open(JobContext("job", "token", open_journal("unused")))
    payloads: list[bytes] = []
    try:
        for _ in range(120):
            if len(payloads) < count:
                batch = source.read(position)
                payloads, position = [*payloads, *batch.payloads], batch.position
        return payloads
    finally:
        source.close()


def test_records_that_retention_deleted_are_not_skipped_silently(broker: Broker) -> None:
    topic = broker.topic(numbers(0, 5))
    for deleted in broker.admin.delete_records([TopicPartition(topic, 0, 3)]).values():
        deleted.result()
    with pytest.raises(ConnectorError, match="no longer has offset 1"):
        read_until(Kafka(broker.servers, topic), {"0": 1}, 1)
    skipping = Kafka(broker.servers, topic, config={"auto.offset.reset": "earliest"})
    assert read_until(skipping, {"0": 1}, 2) == read_until(Kafka(broker.servers, topic), None, 2) == numbers(3, 5)


def test_a_job_can_start_at_the_end_and_reads_partitions_that_are_added(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_source, "TOPIC_CHECK_S", 0.0)
    topic = broker.topic([b"old"])
    source = Kafka(broker.servers, topic, config={"auto.offset.reset": "latest"})
    position = source.read(None).position
    source.close()
    broker.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
    broker.wait_for(topic, 2)
    broker.append(topic, 1, [b"new"])
    assert read_until(source, position, 1) == [b"new"]


def test_a_wrong_topic_partition_or_address_is_named(broker: Broker, client: Client) -> None:
    nowhere, quick = f"127.0.0.1:{free_ports(1)[0]}", {"socket.timeout.ms": 200, "log_level": 0}
    for source, cause in (
        (Kafka(broker.servers, "missing"), "'missing' .* Unknown topic"),
        (Kafka(broker.servers, broker.topic([]), partition=1), "partition is 1, but .* has partitions 0 to 0"),
        (Kafka(nowhere, "clicks", config=quick), f"at {nowhere} cannot be used"),
    ):
        with pytest.raises((ConnectorError, BadRequest), match=cause):
            client.run("job", source, "letters.echo")
    with pytest.raises(ConnectorError, match="'missing' .* Unknown topic"):
        client.run("job", [b"1"], "letters.echo", into=Kafka(broker.servers, "missing"))
    assert client.named_jobs.info("job").ledger.sent == 0


def test_the_manuals_example_counts_a_backlog_in_several_partitions(broker, served, client) -> None:
    """One partition is empty, and the job reads the others one after another."""
    clicks = [json.dumps({"user": f"u{n}", "page": "/", "at": n / 2}).encode() for n in range(600)]
    names = {"clicks": broker.topic(clicks[::2], [], clicks[1::2]), "counts": broker.topic([])}
    manual = (Path(__file__).parents[2] / "docs/sources-and-sinks.md").read_text()
    example = re.search(r"## Kafka\n+```py\n(.*?)```", manual, re.DOTALL)[1]

    def local_kafka(servers, topic, **options):
        return Kafka(broker.servers, names[topic], follow=False, **options)

    exec(example, {"Kafka": local_kafka, "client": client})
    written = [(record.key(), json.loads(record.value())) for record in broker.records(names["counts"])]
    assert [(key, window["start"], window["value"]["newcomers"]) for key, window in written] == [
        (b"/", 60 * minute, 120) for minute in range(5)
    ]


def test_the_command_line_resets_a_watermark_and_replays_late_events(served, letters, client, tmp_path) -> None:
    hits = [{"page": "/", "at": at, "newcomers": 1} for at in (5, 500, 6)]
    assert client.run("hits", hits, "minutes.add", max_failures=None).stream.late == 1
    for action in (["reset-watermark", "hits", "--to", "0"], ["retry", "hits", "--late"]):
        assert main(["jobs", *action, "--journal", f"{tmp_path}/journal.db"]) == 0
    run = client.run("hits", hits, "minutes.add", max_failures=None)
    assert json.loads([*run.outcomes()][-1].results[0])["value"]["newcomers"] == 2 and not run.stream.late


def test_a_relay_keeps_keys_headers_timestamps_and_tombstones(broker, served, client) -> None:
    source, sink = broker.topic([]), broker.topic([])
    a_minute_ago_ms = int(time.time() - 60) * 1000 + 123
    headers = [("a", b"1"), ("a", b"\xff"), ("empty", None)]
    broker.append(source, 0, [b"one", b"", None], key=b"\0\xfe", headers=headers, timestamp=a_minute_ago_ms)
    broker.append(source, 0, [b"no key"], timestamp=a_minute_ago_ms + 1)
    client.run(
        "job",
        Kafka(broker.servers, source, follow=False, tombstones=True),
        "relay.copy",
        into=Kafka(broker.servers, sink),
    )

    def contents(topic):
        return [
            (one.key(), one.value(), one.timestamp(), [pair for pair in one.headers() or [] if pair[0] != "palm-id"])
            for one in broker.records(topic)
        ]

    assert contents(sink) == contents(source) and len(contents(sink)) == 4


@pytest.mark.parametrize("config", [{}, {"message.max.bytes": 100_000}], ids=["topic's limit", "higher limit"])
def test_a_record_above_the_topics_limit_repeats_no_other(broker, client, config) -> None:
    sink = broker.topic([], config={"max.message.bytes": "2000"})
    into = Kafka(broker.servers, sink, config=config | {"batch.num.messages": 2})
    run = client.run(
        "job", [*numbers(0, 10), b"x" * 5000, *numbers(10, 20)], "letters.echo", into=into, max_failures=None
    )
    assert [outcome.sequence for outcome in run.failures()] == [10]
    assert sorted(record.value() for record in broker.records(sink)) == sorted(numbers(0, 20))


def test_typed_values_pass_from_a_topic_to_a_topic_and_to_parquet(broker, client, served, tmp_path) -> None:
    row = b'{"account": "/wA=", "amount": 99999999999999.90, "count": 18446744073709551617, "at": "%b"}'
    source, sink = broker.topic([row % b"2024-02-29T01:02:03.000004+02:00", row % b"soon"]), broker.topic([])
    into = [Kafka(broker.servers, sink), Files(tmp_path / "out.parquet")]
    run = client.run("job", Kafka(broker.servers, source, follow=False), "payments.copy", into=into, max_failures=None)

    at = datetime(2024, 2, 28, 23, 2, 3, 4, UTC)
    expected = stream_servers.Payment(b"\xff\x00", Decimal("99999999999999.90"), 2**64 + 1, at)
    assert [msgspec.json.decode(one.value(), type=type(expected)) for one in broker.records(sink)] == [expected]
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet").to_pylist() == [vars(expected)]
    assert ["$.at" in str(outcome.error) for outcome in run.failures()] == [True]


class StopAfter:
    """A sink that ends the job once it has received this many results."""

    def __init__(self, count, on_write=lambda: None):
        self.count, self.on_write, self.results = count, on_write, []

    def write(self, output):
        self.results += output.payloads
        self.on_write()
        if len(self.results) == self.count:
            raise InterruptedError


def test_a_topic_that_was_created_again_stops_its_job(broker, client) -> None:
    topic, sink = broker.topic(numbers(0, 3)), StopAfter(3)
    with pytest.raises(InterruptedError):
        client.run("job", Kafka(broker.servers, topic), "letters.echo", into=sink)
    broker.admin.delete_topics([topic])[topic].result()
    wait_until(lambda: topic not in broker.admin.list_topics(timeout=30).topics, 30, lambda: topic)
    broker.topic(numbers(10, 20), name=topic)
    with pytest.raises(JobChanged, match="was deleted and created again"):
        client.run("job", Kafka(broker.servers, topic), "letters.echo", into=sink)
    assert client.named_jobs.info("job").ledger.sent == 3


def test_a_topic_that_is_created_again_under_a_running_job_is_reported_as_that(broker, client, monkeypatch) -> None:
    monkeypatch.setattr(kafka_source, "TOPIC_CHECK_S", 600)
    topic = broker.topic(numbers(0, 3))

    def create_again():
        broker.admin.delete_topics([topic])[topic].result()
        wait_until(lambda: topic not in broker.admin.list_topics(timeout=30).topics, 30, lambda: topic)
        broker.topic([], name=topic)

    with pytest.raises(JobChanged, match="was deleted and created again"):
        client.run("job", Kafka(broker.servers, topic), "letters.echo", into=StopAfter(4, cache(create_again)))


def test_a_partition_that_is_added_gets_a_job(broker, client, monkeypatch) -> None:
    monkeypatch.setattr(kafka_source, "TOPIC_CHECK_S", 0.2)
    topic = broker.topic([b"old"])

    def add_partition():
        if sink.results == [b"old"]:
            broker.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
            broker.wait_for(topic, 2)
            broker.append(topic, 1, [b"new"])

    class Shared(StopAfter):
        def __copy__(self):
            return self

    sink = Shared(2, add_partition)
    with pytest.raises(InterruptedError):
        Kafka(broker.servers, topic).run_partitions(client, "c", "letters.echo", into=sink)
    assert sink.results == [b"old", b"new"]


def test_a_missing_topic_is_not_created(broker, client) -> None:
    sink, source = Kafka(broker.servers, "mistyped"), Kafka(broker.servers, "mistyped", follow=False)
    with pytest.raises(ConnectorError, match="Unknown topic"):
        client.run("job", [b"1"], "letters.echo", into=sink)
    with pytest.raises(ConnectorError, match="Unknown topic"):
        source.run_partitions(client, "job", "letters.echo")
    broker.topic([], name="mistyped")  # fails if the broker has created it


@pytest.mark.parametrize(
    "value", ["smallest", "Beginning", "earliest", "largest", " end", "LATEST", "error", "lastest"]
)
def test_the_offset_reset_means_what_it_means_to_librdkafka(broker, value) -> None:
    topic, config = broker.topic([b"old"]), {"topic.auto.offset.reset": value}
    settings = {"bootstrap.servers": broker.servers, "group.id": "new", "enable.partition.eof": True}
    try:
        consumer = Consumer(settings | config | {"enable.metrics.push": False, "fetch.wait.max.ms": 10})
    except KafkaException:
        with pytest.raises(BadRequest, match="auto.offset.reset is 'lastest'"):
            Kafka(broker.servers, topic, config=config)
        return
    consumer.assign([TopicPartition(topic, 0)])
    start = 0 if value == "error" else consumer.poll(30).offset()
    consumer.close()
    with closing(Kafka(broker.servers, topic, config=config)) as source:
        assert source.read(None).position == {"0": start}


def test_transaction_markers_and_aborted_records_are_neither_lag_nor_loss(broker, client) -> None:
    topic = broker.topic([])
    producer = Producer({"bootstrap.servers": broker.servers, "transactional.id": topic, "enable.metrics.push": False})
    producer.init_transactions(60)
    for value, finish in ((b"kept", producer.commit_transaction), (b"aborted", producer.abort_transaction)):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush(30)
        finish(30)
    end = {TopicPartition(topic, 0): OffsetSpec.latest()}
    wait_until(
        lambda: [one.result().offset for one in broker.admin.list_offsets(end).values()] == [4], 30, lambda: topic
    )
    assert (
        client.run(topic, Kafka(broker.servers, topic, follow=False), "letters.echo", max_failures=None).ledger.sent
        == 1
    )
    assert broker.committed(f"palm-{topic}", topic) == 4


def test_a_bounded_read_waits_for_the_records_behind_an_open_transaction(broker) -> None:
    topic, settings = broker.topic([]), {"bootstrap.servers": broker.servers, "enable.metrics.push": False}
    slow, other = Producer(settings | {"transactional.id": topic}), Producer(settings)
    slow.init_transactions(60)
    slow.begin_transaction()
    for producer, value in ((slow, b"aborted"), (other, b"committed")):
        producer.produce(topic, value)
        producer.flush(30)
    payloads, position, is_open = [], None, True
    with closing(
        kafka_source.KafkaSource(Topic(broker.servers, topic, None, {}), topic, follow=False, tombstones=False)
    ) as source:
        while (batch := source.read(position)) is not None:
            payloads, position = payloads + list(batch.payloads), batch.position
            if is_open and source._ends:
                slow.abort_transaction(30)
                is_open = False
    assert payloads == [b"committed"]


@generated(3)
@example(updates=[(0, "fails"), (0, "slow"), (0, "quick"), (1, "fails")], builds_records=False)
@given(
    updates=st.lists(st.tuples(st.integers(0, 2), st.sampled_from(["quick", "slow", "fails"])), min_size=4, max_size=9),
    builds_records=st.booleans(),
)
def test_a_keyed_topic_ends_on_the_last_update_in_the_source(broker, served, client, tmp_path, updates, builds_records):
    topic, gate = broker.topic([]), tmp_path / uuid.uuid4().hex
    rows = [{"key": key, "pace": pace, "n": n, "gate": str(gate)} for n, (key, pace) in enumerate(updates)]
    route, sink = f"updates.{'record' if builds_records else 'row'}", Kafka(broker.servers, topic, key="key")
    for _ in range(2):
        client.run(topic, rows, route, into=sink, max_failures=None)
        gate.touch()
        client.named_jobs.retry(topic)
    written = [(dict(record.headers())["palm-id"], json.loads(record.value())) for record in broker.records(topic)]
    assert {row["key"]: row for _, row in written} == {row["key"]: row for row in rows}
    # Limit in docs/reference/connectors.md: "As a sink, it writes each result at least once, with a stable id in the
    # header `palm-id`."
    assert sorted(row["n"] for row in dict(written).values()) == list(range(len(rows)))


@pytest.mark.parametrize(("key", "policy"), [("key", "compact"), ("key", "delete"), (None, "compact")])
def test_retry_of_a_reduction_adds_no_second_total(broker, served, client, tmp_path, key, policy):
    topic, gate = broker.topic([], config={"cleanup.policy": policy}), tmp_path / "gate"
    rows = [{"key": 1, "gate": str(path)} for path in (tmp_path, tmp_path, gate)]
    client.run(topic, rows, "totals.add", into=Kafka(broker.servers, topic, key=key), max_failures=None)
    gate.touch()
    client.named_jobs.retry(topic)
    with pytest.raises(BadRequest, match="a key could get a second"):
        client.run(topic, rows, "totals.add", into=Kafka(broker.servers, topic, key=key), max_failures=None)
    assert [json.loads(record.value())["n"] for record in broker.records(topic)] == [2]


@pytest.mark.reaches("a source goes back", "a partition is added", "retention deletes an unread record")
def test_source_keeps_the_contract_of_all_sources(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    @random_examples(3)
    def check(seed: int) -> None:
        rng = shrink_limits(Random(seed), monkeypatch)
        job = Job(topic := Partitions(rng, broker, next(variants)), None)
        if topic.starts_at_end:
            job.counts.update(item.lane for item in topic.items)
        job.read()  # a job commits its starting offsets first
        job.commit()
        job.grow()
        for _ in range(3):
            while job.read() and job.position == job.committed[0]:
                pass
            job.lose_uncommitted_reads()
            job.read()
            job.read()
            job.disturb()
        job.take_steps(rng, 4)

    variants = cycle([0b0101, 0b0010, 0b1001, *range(16)])
    check()


def test_the_simulator_says_what_to_use_instead() -> None:
    with pytest.raises(HarnessError, match="Kafka is not simulated: .* a list of payloads"), Simulation() as sim:
        sim.serve(Letters, name="letters")
        sim.client().run("job", Kafka(f"127.0.0.1:{free_ports(1)[0]}", "clicks"), "letters.echo")


JOIN_TOPICS = """
import sys, palm
etcd, journal, servers, rides, fares = sys.argv[1:]
source = palm.Merge(ride=palm.Kafka(servers, rides), fare=palm.Kafka(servers, fares))
palm.Client(etcd, journal=journal).run("trips", source, "trips.join", into=palm.Table("trips"), standby=True)
"""


@pytest.mark.long
def test_standby_continues_a_join_of_two_topics_after_a_kill(
    broker: Broker, letters: Cluster, postgres_url: str
) -> None:
    def halves(ids: range) -> list[bytes | None]:
        return [json.dumps({"id": id, "at": id}).encode() for id in ids]

    def start() -> subprocess.Popen:
        arguments = [letters.endpoint, postgres_url, broker.servers, rides, fares]
        return subprocess.Popen([sys.executable, "-c", JOIN_TOPICS, *arguments])

    def wait_for_trips(count: int) -> None:
        def joined() -> list[int]:
            outcomes = jobs.outcomes("trips", returns=dict) if jobs.list() else ()
            return [trip["ride"]["id"] for outcome in outcomes for trip in outcome.results]

        wait_until(lambda: joined() == list(range(count)), 120, lambda: str(joined()), 0.5)

    letters.serve(script=f"{stream_servers.__file__}:Trips")
    rides, fares = broker.topic(halves(range(0, 22, 2)), halves(range(1, 22, 2))), broker.topic(halves(range(11)))
    with Client(letters.endpoint, journal=postgres_url) as client:
        jobs, replicas = client.named_jobs, [start()]
        try:
            wait_for_trips(10)
            replicas.append(start())
            replicas[0].kill()
            broker.append(fares, 0, halves(range(11, 21)))
            wait_for_trips(20)
            assert jobs.stream("trips").late == 0
        finally:
            for replica in replicas:
                replica.kill()
                replica.wait()
