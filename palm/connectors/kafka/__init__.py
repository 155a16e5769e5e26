"""The source and sink for Kafka topics."""

from palm.connectors.kafka.connector import Kafka as Kafka
from palm.connectors.kafka.kafka_topic import Topic

# Pickles name these classes by their modules in 0.6.0, so that releases can exchange them. See `palm.moved`.
Kafka.__module__ = "palm.connectors.kafka"
Topic.__module__ = "palm.connectors.kafka_topic"
