"""The servers for the function checks, for both `palm run functions.py:Class` and the simulator."""

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator, Iterator

import palm
from palm import RegisteredServer
from palm.wire import palm_pb2


class Front(RegisteredServer):
    """Calls `back` and itself."""

    def ask(self, message):
        return b"front(" + self.call("back.answer", message) + b")"

    async def aask(self, message):
        return b"front(" + await self.acall("back.answer", message) + b")"

    async def gather(self, message):
        """Make five concurrent calls."""
        parts = [self.acall("back.slow", message + b"%d" % number) for number in range(5)]
        return b"".join(await asyncio.gather(*parts))

    def ask_along(self, message):
        return self.call(["back.answer", "back.answer"], message)

    def ask_itself(self, message):
        return self.call("front.echo", message, timeout=1)

    def ask_nobody(self, message):
        return self.call("nobody.home", message, timeout=1)

    def ask_what_fails(self, message):
        return self.call("back.fails", message)

    async def block(self, message):
        return self.call("back.answer", message)

    def what_arrives(self, message):
        return self.call("back.sees", message)

    async def awhat_arrives(self, message):
        return await self.acall("back.sees", message)

    def ask_slow(self, message):
        return self.call("back.sleepy", message)

    def echo(self, message):
        return message

    def marked(self, message):
        self.mark("half-way")
        return message


class Back(RegisteredServer):
    def on_term(self, term):
        self.store.append(b"led ", "terms")

    def answer(self, message):
        return b"back(" + message + b")"

    async def slow(self, message):
        await asyncio.sleep(0.2)
        return message

    def sleepy(self, message):
        time.sleep(1.5)
        return message

    def fails(self, message):
        raise ValueError("no such word")

    def sees(self, message):
        left = self.message.deadline_s
        return b"%s %s" % (b"none" if left is None else b"%d" % left, self.message.trace.hex().encode())


@dataclasses.dataclass
class Order:
    item: str
    count: int = 1


class Options(RegisteredServer):
    """Functions with options and with types."""

    max_payload_bytes = 40 * 1024 * 1024

    def __init__(self):
        self.running = self.max_running = 0

    @palm.function
    def bare(self, message):
        return message

    def zeros(self, message):
        return bytes(int(message))

    @palm.function(retries=3, backoff=0.05, retry_on=ConnectionError)
    def third_time(self, message):
        if self.message.tries < 3:
            raise ConnectionError("not yet")
        return message + b" at try %d" % self.message.tries

    @palm.function(retries=2, backoff=0.05)
    async def never(self, message):
        raise ConnectionError("never")

    @palm.function(retries=2, backoff=0.05, retry_on=ConnectionError)
    def another(self, message):
        raise ValueError("another")

    @palm.function(timeout=0.3)
    async def slow(self, message):
        await asyncio.sleep(float(message))
        return message

    @palm.function(timeout=0.3)
    def slow_plain(self, message):
        time.sleep(float(message))
        return message

    @palm.function(concurrency=3)
    async def three(self, message):
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        await asyncio.sleep(0.02)
        self.running -= 1
        return b"%d" % self.max_running

    @palm.function(concurrency=4)
    def threads(self, message):
        time.sleep(0.2)
        return message

    @palm.function(batch=8)
    def together(self, messages):
        assert [m.sequence for m in self.messages] == [int(m) for m in messages]
        return [b"%d of %d" % (int(m), len(messages)) for m in messages]

    @palm.function(batch=4)
    async def mixed(self, messages):
        """Give each message an error, no result, several results or one, depending on its payload."""
        kinds = {b"error": ValueError("bad"), b"none": None, b"two": [b"1", b"2"]}
        return [kinds.get(message, message) for message in messages]

    @palm.function(batch=4)
    def too_few(self, messages):
        return messages[1:]

    @palm.function(batch=4)
    def raises(self, messages):
        raise ValueError("all of them")

    @palm.function(batch=8, retries=1, backoff=0.01)
    def picky(self, messages):
        time.sleep(0.02)  # let the messages to be retried accumulate
        return [b"%d" % (60 // int(message)) for message in messages]

    @palm.function(at_most_once=True)
    def once(self, message):
        return message

    def shout(self, text: str) -> str:
        return text.upper()

    def total(self, numbers: list[int]) -> int:
        return sum(numbers)

    async def bill(self, order: Order) -> dict[str, int]:
        return {order.item: order.count * 3}

    def letters(self, word: str) -> Iterator[str]:
        yield from word

    async def aletters(self, word: str) -> AsyncIterator[str]:
        for letter in word:
            yield letter

    def maybe(self, text: str) -> str | None:
        return text if len(text) > 3 else None

    def lies(self, text: str) -> str:
        return 7

    def wired(self, failure: palm_pb2.Failure) -> palm_pb2.Failure:
        failure.text = failure.text.upper()
        return failure

    @palm.function(codec="pickle")
    def pickled(self, value):
        return value, type(value).__name__

    @palm.function(batch=4)
    def totals(self, rows: list[list[int]]) -> list[int]:
        return [sum(row) for row in rows]


class Hooked(RegisteredServer):
    """A server with hooks, a slow function and logging."""

    def __init__(self):
        self.steps = []

    async def on_start(self):
        await asyncio.sleep(0.01)
        self.steps.append("started")

    def on_stop(self):
        self.steps.append("stopped")
        self.log.warning("steps: %s", " ".join(self.steps))

    def steps_so_far(self, message):
        return " ".join(self.steps).encode()

    def naps(self, message):
        time.sleep(float(message))
        return message

    def fails(self, message):
        raise ValueError("as asked")

    def stumbles(self, message):
        raise ValueError("once")

    def says(self, text: str) -> str:
        self.log.warning("it says %s", text)
        return text

    async def asays(self, text: str) -> str:
        self.log.error("it says %s", text)
        return text


class FailingHooks(RegisteredServer):
    """A server whose hooks raise, but which still serves."""

    def on_term(self, term):
        raise ValueError("no term")

    async def on_stop(self):
        raise ValueError("no end")

    def answer(self, message):
        return message


class Broken(RegisteredServer):
    def on_start(self):
        raise FileNotFoundError("no model here")

    def never(self, message):
        return message
