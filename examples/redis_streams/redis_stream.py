"""A source and sink for Redis Streams, as an example of writing your own. It needs `pip install redis`."""

from __future__ import annotations

from collections.abc import Iterable

import redis


class RedisStream:
    """A Redis stream whose entries have their payload in the field `data`.

    As a source, it deletes entries once the job has recorded their outcomes, so only one job may read the stream.
    """

    def __init__(self, url: str, key: str, *, follow: bool = True) -> None:
        self.redis = redis.Redis.from_url(url)
        self.key = key
        self.follow = follow

    def read(self, position: str | None) -> list[tuple[str, bytes]] | None:
        """Return the entries after `position`, which is the id of the last entry that was read."""
        reply = self.redis.xread({self.key: position or "0"}, count=1000, block=500 if self.follow else None)
        if not reply:
            return [] if self.follow else None  # [] means "no entries yet", and None ends the job
        [(_, entries)] = reply
        return [(id.decode(), fields.get(b"data", b"")) for id, fields in entries]

    def ack(self, position: str) -> None:
        """Delete the entries up to `position`, whose outcomes are in the journal."""
        milliseconds, number = position.split("-")
        self.redis.xtrim(self.key, minid=f"{milliseconds}-{int(number) + 1}", approximate=False)

    def write(self, output: Iterable[tuple[str, bytes]]) -> None:
        """Append results. After a crash some may be appended again, and readers recognize them by `id`."""
        with self.redis.pipeline() as pipeline:
            for id, result in output:
                pipeline.xadd(self.key, {"id": id, "data": result})
            pipeline.execute()

    def describe(self) -> str:
        """Identify the stream, so that the job refuses to resume with a different one. This method is optional."""
        return f"the Redis stream {self.key}"
