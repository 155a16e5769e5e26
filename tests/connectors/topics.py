"""Kafka topics for the tests that need no more of a broker than to write and read."""

from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition

from palm import Kafka


class Topics:
    """Topics on librdkafka's own broker for tests, which is much cheaper than a real one."""

    def __init__(self) -> None:
        self._broker = Producer({"test.mock.num.brokers": 1, "log_level": 0, "enable.metrics.push": False})
        [broker] = self._broker.list_topics(timeout=30).brokers.values()
        self._address = f"{broker.host}:{broker.port}"

    def sink(self, name: str, key: str | None = None) -> Kafka:
        self._broker.list_topics(name, timeout=30)  # creates the topic
        return Kafka(self._address, name, partition=0, key=key, config={"message.max.bytes": 1_000_000})

    def read(self, name: str) -> list[bytes]:
        settings = {"group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10, "log_level": 0}
        with closing(
            Consumer({"bootstrap.servers": self._address, "enable.metrics.push": False} | settings)
        ) as consumer:
            consumer.assign([TopicPartition(name, 0, 0)])
            values = []
            while not (record := consumer.poll(30)).error():
                values.append(record.value())
        return values
