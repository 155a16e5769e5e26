"""The Python counterpart of Odd.java."""

import os
import sys
import time
from itertools import islice

import palm
from palm import RegisteredServer


class Odd(RegisteredServer):
    calls = 0

    @palm.function(process=True)
    def echo(self, message):
        return message

    @palm.function(process=True)
    def words(self, message):
        yield from message.split()

    @palm.function(process=True)
    def number(self, message):
        return b"%d" % self.message.sequence

    @palm.function(process=True)
    def knows(self, message):
        """Return what the function can see of its message and process."""
        at = self.message
        known = at.stage, list(at.part), at.tries, at.session, os.path.basename(self.db), self.started
        return repr(known).encode()

    @palm.function(process=True, batch=8)
    def many(self, messages):
        """Give each message of the batch its own outcome: several results, an error or none."""
        ways = {b"twice": [b"1", b"2"], b"fails": ValueError("not many"), b"none": None}
        return [ways.get(payload, b"%d" % len({at.sequence for at in self.messages})) for payload in messages]

    @palm.function(process=True)
    def says(self, message):
        self.log.warning("it says %s", message.decode())
        self.mark("said")
        return message

    @palm.function(process=True)
    def throws(self, message):
        raise ValueError(f"no such word: {message.decode()}")

    @palm.function(process=True, retries=2, backoff=0.01)
    def shaky(self, message):
        self.calls += 1
        if self.calls % 3:
            raise RuntimeError(f"try {self.calls}")
        return message

    @palm.function(process=True)
    def poison(self, message):
        if message == b"die":
            os._exit(7)
        return message

    @palm.function(process=True, timeout=0.5)
    def sleepy(self, message):
        time.sleep(int(message) / 1000)
        return message

    @palm.function(process=True, concurrency=2)
    def busy(self, message):
        if int(message) > 60_000:
            self.log.info("busy for long")
        time.sleep(int(message) / 1000)
        return message

    @palm.function(process=True, at_most_once=True)
    def once(self, message):
        return self.poison(message)

    @palm.function(process=True)
    def asks(self, message):
        """Call another function and the store, and return all the results."""
        try:
            self.call("odd.throws", message)
        except palm.HandlerFailed as error:
            kind = type(error).__name__
        results = [self.call("other.echo", message), kind.encode()]
        self.store.set(message, "a")
        results += [self.store.get("a"), b"%d" % self.store.append(b"!", "a"), ",".join(self.store.list("a")).encode()]
        own = self.store.session("mine")
        key = own.set(b"x")
        results += [own.get(key), b"%d" % own.drop(), b"%r" % own.get(key), b"%d" % self.store.delete("a")]
        return b" ".join(results)

    @palm.function(process=True)
    def watches(self, message):
        """Change the store, and return what a watch saw before it went quiet."""
        own = self.store.session("watched")
        before = own.now()
        own.set(message, "a")
        own.append(b"!", "a")
        own.set(b"", "b")
        own.delete("a")
        own.drop()
        changes = own.watch(after=before, timeout=0.1)
        results = [f"{change.kind} {change.key}={change.value.decode()}" for change in islice(changes, 5)]
        try:
            next(changes)
        except palm.WaitTimeout:
            results += [str(changes.version == own.now()), next(own.watch("a", after=before)).key]
        return ", ".join(results).encode()

    @palm.function(process=True)
    def atomic(self, key: str) -> list[bool | int]:
        store = self.store
        written = [store.put_if_absent(key, b""), store.put_if_absent(key, b"x")]
        written += [store.compare_and_set(key, expected, b"x") for expected in (None, b"x", b"")]
        return [*written, store.increment(f"{key}/n"), store.increment(f"{key}/n", -5)]

    @palm.function(process=True)
    def expires(self, value: bytes) -> None:
        self.store.put("ttl/put", value, ttl=0.02)
        self.store.put_if_absent("ttl/absent", value, ttl=0.02)
        self.store.increment("ttl/counter", ttl=0.02)
        self.store.session("ttl-session", ttl=0.02).put("key", value)

    @palm.function(process=True, retries=1, backoff=0.01)
    def counts(self, key: str) -> int:
        self.store.increment(key)
        total = self.store.increment(key)
        if self.message.tries == 1:
            raise RuntimeError("failed after counting")
        return total

    @palm.function(process=True)
    def identity(self, payload) -> dict:
        return {"id": self.message.id, "caller": self.message.caller, "headers": self.message.headers}

    @palm.function(process=True, batch=8)
    def relays(self, payloads):
        return [self.call("other.identity", b"", headers={"hop": "2"})] * len(payloads)

    @palm.function(process=True)
    def tokens(self, key):
        """Yield the second result only when the key is written, and raise instead if the value is "fail"."""
        changes = self.store.watch(key.decode(), after=self.store.now())
        yield b"first"
        if next(changes).value == b"fail":
            raise RuntimeError("no second token")
        yield b"second"

    @palm.function(process=True)
    def endless(self, key):
        """Yield a result at once and after each write to "tick". Write the given key when closed."""
        ticks = self.store.watch("tick", after=self.store.now())
        try:
            yield b"tick"
            for tick in ticks:
                yield tick.key.encode()
        finally:
            self.store.put(key.decode(), b"")

    def on_start(self):
        self.started = True

    @palm.function(process=True)
    def on_term(self, term):
        self.store.set(b"%d" % (term > 0), "led")

    def on_stop(self):
        print("odd is closed", file=sys.stderr, flush=True)


if __name__ == "__main__":
    palm.run_server(Odd, "odd")
