"""The source and sink for Kafka topics."""

from palm.connectors.kafka.connector import Kafka as Kafka  # pickles of 0.6.0 name the class here
