"""A server that streams a story word by word, and one that consumes the stream, for `stream.yaml`."""

from __future__ import annotations

import time
from collections.abc import Iterator

from palm import RegisteredServer
from palm.server.nested import nested

LENGTH = 12
INTERVAL_S = 0.1


class Story(RegisteredServer):
    def tell(self, message: bytes) -> Iterator[bytes]:
        for index in range(LENGTH):
            if index == LENGTH // 2:
                self.mark("half")
            yield b"%s.%d" % (message, index)
            time.sleep(INTERVAL_S)


class Listener(RegisteredServer):
    def hear(self, message: bytes) -> bytes:
        """Raise ValueError unless each word arrives once, in order, and while the generator is still running."""
        began = time.monotonic()
        received = []
        for word in nested(self).client.stream("story.tell", message):
            if not received and time.monotonic() - began > LENGTH * INTERVAL_S:
                raise ValueError("the first word came with the last one")
            received.append(word)
        if received != [b"%s.%d" % (message, index) for index in range(LENGTH)]:
            raise ValueError(f"received {received}")
        return message
