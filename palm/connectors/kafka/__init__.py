"""The source and sink for Kafka topics."""

from palm.connectors.kafka.connector import Kafka as Kafka
from palm.connectors.kafka.kafka_topic import Topic

# Stored pickles name this package. The module that a class names must be loaded, or cloudpickle copies the class.
Kafka.__module__ = "palm.connectors.kafka"
Topic.__module__ = "palm.connectors.kafka"
