"""Servers with a function that fails at random, and an at-most-once function."""

import random

import palm
from palm import RegisteredServer


class Flaky(RegisteredServer):
    @palm.function(retries=30, backoff=0.05, max_backoff=1, retry_on=ConnectionError)
    def often(self, message):
        if random.random() < 0.3:
            raise ConnectionError("away")
        return message

    @palm.function(at_most_once=True)
    def pay(self, message):
        return message


class Front(RegisteredServer):
    def check(self, message):
        return message
