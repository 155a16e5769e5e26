"""A server that streams a story word by word, and one that consumes the stream, for `stream.yaml`."""

from __future__ import annotations

import time
from collections.abc import Iterator

from palm import RegisteredServer
from palm.server.nested import nested

LENGTH = 12
BETWEEN_S = 0.1


class Story(RegisteredServer):
    def tell(self, message: bytes) -> Iterator[bytes]:
        for place in range(LENGTH):
            if place == LENGTH // 2:
                self.mark("half")
            yield b"%s.%d" % (message, place)
            time.sleep(BETWEEN_S)


class Listener(RegisteredServer):
    def hear(self, message: bytes) -> bytes:
        """Raise ValueError unless each word arrives once, in order, and while the generator is still running."""
        began = time.monotonic()
        heard = []
        for word in nested(self).client.stream("story.tell", message):
            if not heard and time.monotonic() - began > LENGTH * BETWEEN_S:
                raise ValueError("the first word came with the last one")
            heard.append(word)
        if heard != [b"%s.%d" % (message, place) for place in range(LENGTH)]:
            raise ValueError(f"heard {heard}")
        return message
