"""A server with a slow function and a fast one."""

import time

from palm import RegisteredServer


class Uneven(RegisteredServer):
    def long(self, message):
        time.sleep(20)
        return message

    def short(self, message):
        time.sleep(0.02)
        return message
