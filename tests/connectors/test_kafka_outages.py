"""A quiet partition holds a stream's windows open while its broker hangs, but not once another broker has taken over.

Windows close when the source reports each partition as read to its end, so that report is what these tests check.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import psutil
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from palm.connectors.kafka import confirmed_ends
from palm.connectors.kafka.kafka_source import KafkaSource
from palm.connectors.kafka.kafka_topic import Topic
from tests.support.cluster import is_alive, wait_until
from tests.support.etcd import free_ports
from tests.support.services import START_S, kafka_broker

pytestmark = pytest.mark.long


class Brokers(NamedTuple):
    """Two brokers. Each leads one partition of `topic`, and has a replica of the other."""

    topic: Topic
    second: psutil.Process


@pytest.fixture
def brokers() -> Iterator[Brokers]:
    first, second, controller = free_ports(3)
    topic = Topic(f"127.0.0.1:{first},127.0.0.1:{second}", "hits", None, {"reconnect.backoff.max.ms": 200})
    with kafka_broker(1, first, controller), kafka_broker(2, second, controller) as parent:
        admin = topic.admin()
        wait_until(lambda: len(admin.list_topics(timeout=START_S).brokers) == 2, START_S, lambda: "a broker is missing")
        admin.create_topics([NewTopic("hits", 2, replica_assignment=[[1, 2], [2, 1]])])["hits"].result()
        wait_until(lambda: has_leaders(admin), START_S, lambda: "a partition has no leader")
        [java] = [child for child in parent.children() if "kafka.Kafka" in child.cmdline()]
        yield Brokers(topic, java)


def has_leaders(admin: AdminClient) -> bool:
    """Whether both brokers know the topic, and answer for their partitions."""
    answers = admin.list_offsets({TopicPartition("hits", number): OffsetSpec.latest() for number in (0, 1)})
    return not any(answer.exception() for answer in answers.values())


def read_until(source: KafkaSource, *, is_at_end: bool) -> None:
    """Read the empty topic until the second broker's partition is reported as `is_at_end`."""
    wait_until(
        lambda: source.read({"0": 0, "1": 0}).partitions[1] == is_at_end, 90, lambda: f"never became {is_at_end=}"
    )


def test_quiet_partition_is_at_its_end_again_after_its_broker_has_left(brokers: Brokers, monkeypatch) -> None:
    monkeypatch.setattr(confirmed_ends, "ASK_INTERVAL_S", 0)  # an answer from before the stop must not count
    with closing(KafkaSource(brokers.topic, "group", follow=True, tombstones=False)) as source:
        read_until(source, is_at_end=True)
        # Kafka names a random broker as the controller, and only a client that was told of the second one is affected.
        # Asking for one topic would hide the fault, because librdkafka then refreshes the metadata by itself.
        wait_until(lambda: source._admin.list_topics(timeout=30).controller_id == 2, 60, lambda: "always the first")
        brokers.second.terminate()
        wait_until(lambda: not is_alive(brokers.second.pid), START_S, lambda: "the broker does not stop")
        read_until(source, is_at_end=True)


def test_quiet_partition_is_not_at_its_end_while_its_broker_hangs(brokers: Brokers) -> None:
    with closing(KafkaSource(brokers.topic, "group", follow=True, tombstones=False)) as source:
        read_until(source, is_at_end=True)
        brokers.second.suspend()
        read_until(source, is_at_end=False)
        brokers.second.resume()
        read_until(source, is_at_end=True)
