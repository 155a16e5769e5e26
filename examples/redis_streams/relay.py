"""Cleans each line that arrives in the Redis stream `lines`, and appends the result to the stream `clean`.

python examples/redis_streams/relay.py redis://localhost:6379    # after `palm run examples/text/clean.py`
redis-cli XADD lines '*' data 'Hello, Harbour!'
redis-cli XRANGE clean - +
"""

from __future__ import annotations

import sys

from redis_stream import RedisStream  # type: ignore[import-not-found]  # in this directory

from palm import Client, Ledger


def main(client: Client, url: str, *, follow: bool = True) -> Ledger:
    source, sink = RedisStream(url, "lines", follow=follow), RedisStream(url, "clean")
    return client.run("relay", source, "clean.line", into=sink).ledger


if __name__ == "__main__":
    with Client() as client:
        main(client, sys.argv[1])
