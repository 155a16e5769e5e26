"""The source and sink for Kafka topics."""

from palm.connectors.kafka.connector import Kafka as Kafka
from palm.connectors.kafka.kafka_topic import Topic as Topic
