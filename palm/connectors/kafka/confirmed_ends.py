"""Asks the brokers again and again where a topic's partitions end.

A consumer reports the end of a partition once, and then nothing until the next record. A quiet partition and a broker
that hangs therefore look the same to it. Only a recent answer shows that there is nothing to read.
"""

from __future__ import annotations

import time
from math import inf
from typing import Any, Iterable

from palm.connectors.kafka.kafka_topic import Topic, library, log

ASK_INTERVAL_S = 0.4
"""The time for which an answer is used. It is shorter than a poll, so each empty read of the topic asks."""

ANSWER_WAIT_S = 0.25
"""How long a read waits for an answer. A later read collects a slower one, so that the other partitions keep moving."""

OUTAGE_S = 3.0
"""An answer that takes longer than this shows an outage."""

RECOVERY_S = 5.0
"""How long answers are ignored after an outage, so that producers can reconnect and write what they have buffered."""


class ConfirmedEnds:
    """The end offsets of a topic's partitions, for as long as the brokers keep confirming them."""

    def __init__(self, topic: Topic, admin: Any) -> None:
        self._topic = topic
        self._admin = admin
        self._ends: dict[int, int] = {}
        self._request: dict[Any, Any] = {}
        """The futures of the request that has not been answered yet, by partition."""
        self._asked_at = -inf
        self._outage_seen_at = -inf

    def fetch(self, numbers: Iterable[int]) -> dict[int, int]:
        """Return the end offsets of these partitions, without those that their brokers have not just confirmed."""
        if not self._request and time.monotonic() - self._asked_at >= ASK_INTERVAL_S:
            self._ask(numbers)
        if self._request:
            self._collect_answer()
        if time.monotonic() - self._outage_seen_at < RECOVERY_S:
            return {}
        return self._ends

    def _ask(self, numbers: Iterable[int]) -> None:
        latest = library().admin.OffsetSpec.latest()
        wanted = {library().TopicPartition(self._topic.name, number): latest for number in numbers}
        self._ends = {}
        self._asked_at = time.monotonic()
        self._request = self._admin.list_offsets(wanted, request_timeout=self._topic.timeout_s)

    def _collect_answer(self) -> None:
        wait_until = self._asked_at + ANSWER_WAIT_S
        ends = {}
        try:
            for partition, future in self._request.items():
                ends[partition.partition] = future.result(max(0, wait_until - time.monotonic())).offset
        except TimeoutError:
            if time.monotonic() - self._asked_at > OUTAGE_S:
                self._note_outage("a broker does not answer")
            return
        except library().KafkaException as error:
            self._note_outage(error.args[0].str())
            self._topic.refresh_metadata(self._admin)
        self._request = {}
        if time.monotonic() - self._asked_at <= OUTAGE_S:
            self._ends = ends

    def _note_outage(self, reason: str) -> None:
        if time.monotonic() - self._outage_seen_at >= RECOVERY_S:
            log.warning("the end of the topic %r is unknown, so it is not idle: %s", self._topic.name, reason)
        self._outage_seen_at = time.monotonic()
