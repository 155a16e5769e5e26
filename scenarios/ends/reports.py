"""A server with a slow function and a fast one, which share one thread."""

import time

from palm import RegisteredServer


class Reports(RegisteredServer):
    def build(self, message):
        time.sleep(6)
        return message

    def title(self, message):
        return message
