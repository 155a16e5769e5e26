"""Kafka topics for the tests that need no more of a broker than to write and read."""

from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition

from palm import Kafka


class Topics:
    """Topics on librdkafka's own broker for tests, which is much cheaper than a real one. Each has four partitions."""

    def __init__(self) -> None:
        quiet = {"log_level": 0, "enable.metrics.push": False}
        self.producer = Producer({"test.mock.num.brokers": 1, "linger.ms": 0} | quiet)  # runs the broker
        [broker] = self.producer.list_topics(timeout=30).brokers.values()
        self.address = f"{broker.host}:{broker.port}"
        self.config = {"bootstrap.servers": self.address} | quiet

    def sink(self, name: str, key: str | None = None, partition: int | None = 0, config: dict | None = None) -> Kafka:
        self.producer.list_topics(name, timeout=30)  # creates the topic
        config = {"message.max.bytes": 1_000_000} | (config or {})
        return Kafka(self.address, name, partition=partition, key=key, config=config)

    def read(self, name: str) -> list[bytes]:
        return [record.value() for record in self.records(name, [0])]

    def records(self, name: str, partitions: list[int]) -> list:
        settings = {"group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10}
        with closing(Consumer(self.config | settings)) as consumer:
            consumer.assign([TopicPartition(name, partition, 0) for partition in partitions])
            records = []
            for _ in partitions:
                while not (record := consumer.poll(30)).error():
                    records.append(record)
        return records
