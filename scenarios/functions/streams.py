"""A server for `abandoned-generator.yaml`."""

import time

from palm import RegisteredServer


class Chat(RegisteredServer):
    def essay(self, message):
        for _ in range(600):
            time.sleep(0.05)
            yield b"word"

    def greet(self, message):
        return message
