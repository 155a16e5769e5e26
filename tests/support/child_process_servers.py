"""Servers whose functions run in child processes. They work with `palm run` and in the
simulator."""

import ctypes
import os
import sys
import time

import palm
from palm import ButterflyServer, RegisteredServer


def hold_gil():
    """Hold the GIL indefinitely without using CPU. A function called through `PyDLL` does not release it."""
    ctypes.PyDLL(None).sleep(10**9)


class Offloaded(RegisteredServer):
    def __init__(self):
        self.seen = 0
        self.started = b"not "

    def on_start(self):
        self.started = b""

    def in_parent(self, message):
        """Run in the instance's own process."""
        self.seen += 1
        return b"%d %d" % (os.getpid(), self.seen)

    @palm.function(process=True)
    def in_child(self, message):
        self.seen += 1
        return b"%d %d %sstarted" % (os.getpid(), self.seen, self.started)

    @palm.function(process=True)
    def logs(self, message):
        self.log.warning("it says %s", message.decode())
        self.mark("said")
        return b"%d %d" % (self.message.sequence, self.message.attempt)

    @palm.function(process=True)
    def raises(self, message):
        raise ValueError("as asked")

    @palm.function(process=True)
    def typed(self, numbers: list[int]) -> int:
        return sum(numbers)

    @palm.function(process=True)
    def each(self, message):
        for number in message:
            yield bytes([number])

    @palm.function(process=True)
    def calls_and_stores(self, message):
        """Call another function and use the store."""
        self.store.set(self.call("offloaded.in_parent", message), "last")
        return self.store.get("last")

    @palm.function(process=True, batch=4)
    def batched(self, messages):
        if b"die" in messages:
            os._exit(9)
        return [b"%d" % len(messages)] * len(messages)

    @palm.function(process=True, batch=4, retries=1, backoff=0.01)
    def divide(self, messages):
        time.sleep(0.02)  # let the messages to be retried accumulate
        return [b"%d" % (60 // int(message)) for message in messages]

    @palm.function(process=True, retries=2, backoff=0.01, retry_on=ConnectionError)
    def succeeds_on_third_try(self, message):
        if self.message.tries < 3 or message == b"never":
            raise ConnectionError("not yet")
        return b"at try %d" % self.message.tries

    @palm.function(process=True, concurrency=3)
    def naps(self, message):
        time.sleep(float(message))
        return b"%d" % os.getpid()

    @palm.function(process=True)
    def sleeps(self, message):
        time.sleep(float(message))
        return message

    @palm.function(process=True, concurrency=2)
    def mostly_quick(self, message):
        if message != b"quick":
            time.sleep(float(message))
        return message

    @palm.function(process=True, timeout=0.3)
    def overruns(self, message):
        time.sleep(float(message))
        return message

    @palm.function(process=True)
    def dies(self, message):
        """Kill the process if the message is `die`."""
        if message == b"die":
            os._exit(9)
        return message

    @palm.function(process=True, at_most_once=True)
    def dies_once(self, message):
        if message == b"die":
            os._exit(9)
        return message


class Parallel(ButterflyServer):
    @palm.function(process=True)
    def dies(self, message):
        if message == b"die":
            os._exit(9)
        return message


class GilInChild(RegisteredServer):
    """Holds the GIL indefinitely in a child process, which must not affect the instance."""

    def echo(self, message):
        return message

    @palm.function(process=True)
    def search(self, message):
        hold_gil()
        return message


class GilInParent(RegisteredServer):
    """Holds the GIL in the instance's own process, on the first message that names a new file."""

    def search(self, message):
        if message and not os.path.exists(message):
            with open(message, "w"):
                hold_gil()
        return message


class NoModel(RegisteredServer):
    """A server whose instance starts but whose child process does not."""

    def on_start(self):
        if "palm.cli.child" in sys.orig_argv:
            raise FileNotFoundError("no model here")

    @palm.function(process=True)
    def never(self, message):
        return message


if __name__ == "__main__":
    palm.run_server(GilInChild, "gil_in_child")
