"""The source and sink for Kafka topics."""

from palm.connectors.kafka.connector import Kafka as Kafka
from palm.connectors.kafka.kafka_topic import Topic

# Pickles name a module from which 0.6.0 can import the class too. It must be loaded, or cloudpickle copies the class.
Kafka.__module__ = "palm.connectors.kafka"
Topic.__module__ = "palm.connectors.kafka"
