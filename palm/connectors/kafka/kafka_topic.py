"""The settings and requests that reading and writing a Kafka topic share. Only this module imports confluent-kafka."""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Iterator, Mapping

from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest, ConnectorError

REQUEST_TIMEOUT_MS = 15_000
"""The default for `socket.timeout.ms`, which also limits how long a job waits for the brokers when it starts."""

REFRESH_WAIT_S = 1.0
"""How long a read waits for new metadata. Together with a poll, it is too short to count as a stall of the source."""

OFFSET_RESET = "auto.offset.reset"
_OFFSET_RESETS = {
    "smallest": "earliest", "earliest": "earliest", "beginning": "earliest", "largest": "latest", "latest": "latest",
    "end": "latest", "error": "error",
}  # fmt: skip

log = logging.getLogger("palm.kafka")


def library() -> Any:
    try:
        import confluent_kafka.admin
    except ImportError as error:
        raise BadRequest(f"Kafka needs confluent-kafka: pip install confluent-kafka ({error})") from error
    return confluent_kafka


def normalized_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return librdkafka settings with one spelling for `auto.offset.reset`, which PALM applies itself.

    Raises BadRequest if librdkafka would not accept its value.
    """
    settings = {**config.get("default.topic.config", {}), **config}
    settings.pop("default.topic.config", None)
    if (reset := settings.pop(OFFSET_RESET, settings.pop(f"topic.{OFFSET_RESET}", None))) is None:
        return settings
    if (name := str(reset).strip().lower()) not in _OFFSET_RESETS:
        raise BadRequest(f"{OFFSET_RESET} is {reset!r}: use one of {', '.join(_OFFSET_RESETS)}")
    return settings | {OFFSET_RESET: _OFFSET_RESETS[name]}


@pickled_by_public_name
@dataclass(frozen=True)
class Topic:
    """A topic, or one partition of it, and the user's librdkafka settings."""

    servers: str
    name: str
    partition: int | None
    user_config: Mapping[str, Any]

    @property
    def config(self) -> dict[str, Any]:
        defaults = {"socket.timeout.ms": REQUEST_TIMEOUT_MS, "enable.metrics.push": False, "logger": log}
        # Otherwise a request for a mistyped topic's partitions would create the topic.
        return {"bootstrap.servers": self.servers, **defaults, **self.user_config, "allow.auto.create.topics": False}

    @property
    def producer_config(self) -> dict[str, Any]:
        return {name: value for name, value in self.config.items() if name not in ("group.id", OFFSET_RESET)}

    @property
    def timeout_s(self) -> float:
        return int(self.config["socket.timeout.ms"]) / 1000

    def admin(self) -> Any:
        return library().admin.AdminClient(self.producer_config)

    def partitions(self, client: Any) -> list[int]:
        """Return the numbers of the partitions to use. `client` is any client of confluent-kafka."""
        topic = client.list_topics(self.name, self.timeout_s).topics[self.name]
        if topic.error is not None:
            raise library().KafkaException(topic.error)
        if self.partition is not None and self.partition not in topic.partitions:
            last = len(topic.partitions) - 1
            raise BadRequest(f"partition is {self.partition}, but the topic {self.name!r} has partitions 0 to {last}")
        return sorted(topic.partitions) if self.partition is None else [self.partition]

    def refresh_metadata(self, admin: Any) -> None:
        """Update an admin client's list of brokers after a failed request.

        Its requests wait for the broker that it knows as the controller, even if that one has left the cluster.
        """
        with suppress(library().KafkaException):  # the next failed request tries again
            admin.list_topics(self.name, REFRESH_WAIT_S)

    def fetch_setting(self, admin: Any, name: str) -> str | None:
        """Return one of the topic's settings on the brokers, or None if they do not report it."""
        resource = library().admin.ConfigResource("topic", self.name)
        try:
            settings = admin.describe_configs([resource], request_timeout=self.timeout_s)[resource].result()
        except library().KafkaException as error:  # this request needs a permission of its own
            log.info("the setting %s of the topic %r is unknown: %s", name, self.name, error.args[0].str())
            return None
        return settings[name].value if name in settings else None

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        try:
            yield
        except library().KafkaException as error:
            raise ConnectorError(
                f"the Kafka topic {self.name!r} at {self.servers} cannot be used: {error.args[0].str()}"
            ) from error
