"""The servers of the load scenarios. `Work` and `ParallelWork` have the same functions."""

import random
import socket
import time

import palm
from palm import ButterflyServer, RegisteredServer


def _query_database():
    if socket.gethostname() == "broken":
        raise ConnectionError("the database is gone")


def _take_uneven_time():
    """Most messages are fast, so windows grow. Then a slow one holds up those behind it."""
    time.sleep(0.6 if random.random() < 0.04 else 0.002)


class Front(RegisteredServer):
    def on(self, message):
        return message


class Functions:
    def on(self, message):
        return message

    def nap(self, message):
        _query_database()
        time.sleep(0.02)
        return message

    @palm.function(retries=2)
    def retried(self, message):
        return self.nap(message)

    @palm.function(at_most_once=True)
    def once(self, message):
        time.sleep(0.5)
        return message

    @palm.function(rate="50/s")
    def limited(self, message):
        return message

    def uneven(self, message):
        _take_uneven_time()
        return message

    @palm.function(retries=30, backoff=0.01)
    def flaky(self, message):
        if random.random() < 0.1:
            raise ConnectionError("try again")
        _take_uneven_time()
        return message


class Work(Functions, RegisteredServer):
    pass


class ParallelWork(Functions, ButterflyServer):
    pass
