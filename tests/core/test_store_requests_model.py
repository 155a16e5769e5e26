"""Counters and times to live, checked against a dict while messages run again and replicas are rebuilt."""

from __future__ import annotations

from math import inf
from random import Random

import pytest

from palm.core.message import Header, JobId
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica
from palm.core.store.requests import PendingRequest, Requests
from palm.core.store_data.protocol import Code, Op, Origin, Reply, StoreRequest, Ttl
from palm.wire import store as words
from tests.core.nodes import peer_of
from tests.core.store_world import SERVER, rows_of
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

KEYS = ["a", "s/a", "s/b"]
SESSION = "s/"
SCOPES = [peer_of("scope", number) for number in range(2)]


class Example:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.now_ms, self.sequence = 1_000, 0
        self.values: dict[str, int] = {}
        self.expires_at: dict[str, float] = {}
        """The time at which each key, or the whole session, is deleted."""
        self.watermarks = dict.fromkeys(SCOPES, 0)
        self.totals: dict[tuple[str, int], int] = {}
        """The first answer to each increment of a message."""
        self.serve(StoreContent.empty(9))

    def serve(self, store: StoreContent) -> None:
        self.store = store
        self.requests = Requests(Replica("copy-of-a-test-00", store, durable=False), SERVER, 9)

    def ask(self, request: StoreRequest) -> Reply:
        """Send a request from any of two processes, as the primary handles it."""
        assert self.requests.remove_expired(self.now_ms)
        header = Header(JobId(peer_of("caller", self.rng.randrange(2)), 5, 1), parse_route(f"{SERVER}._store"), 0)
        self.sequence += 1
        pending = PendingRequest(header, self.sequence, self.sequence, request, 0)
        self.requests.on_request(pending, is_serving=True)
        self.requests.release_replies(self.store.version)
        return self.requests.responses.pop().reply

    def generate_ttl(self, key: str) -> Ttl:
        key_ms, session_ms = self.rng.choices([0, 0, 10, 20], k=2)
        return Ttl(key_ms, SESSION, session_ms) if session_ms and key.startswith(SESSION) else Ttl(key_ms)

    def note_write(self, key: str, value: int, ttl: Ttl, *, replaces: bool) -> None:
        if replaces or key not in self.values:
            self.expires_at[key] = self.now_ms + ttl.key_ms if ttl.key_ms else inf
        if ttl.session_ms:
            self.expires_at[SESSION] = self.now_ms + ttl.session_ms
        self.values[key] = value

    def forget(self, name: str) -> None:
        self.expires_at.pop(name, None)
        self.values = {key: value for key, value in self.values.items() if name not in (key, key[: len(SESSION)])}

    # -- steps --------------------------------------------------------------------------------------------------------

    def set(self, key: str) -> None:
        ttl = self.generate_ttl(key)
        self.ask(StoreRequest(Op.SET, key, b"100", ttl=ttl))
        self.note_write(key, 100, ttl, replaces=True)

    def compare_and_set(self, key: str) -> None:
        ttl, matches = self.generate_ttl(key), self.values.get(key) == 100
        assert self.ask(StoreRequest(Op.COMPARE_AND_SET, key, b"200", expected=b"100", ttl=ttl)).size == matches
        if matches:
            self.note_write(key, 200, ttl, replaces=True)
        elif ttl.session_ms:
            self.expires_at[SESSION] = self.now_ms + ttl.session_ms

    def increment(self, key: str) -> None:
        """Run a message, perhaps again. Its sender may not know the latest watermark."""
        scope, ttl = self.rng.choice(SCOPES), self.generate_ttl(key)
        known = self.watermarks[scope]
        watermark = max(0, known + self.rng.choice([-1, 0, 0, 1]))
        message = watermark + self.rng.randrange(2)
        number = 2 * message + self.rng.randrange(2)
        origin = Origin(scope, message, watermark, increment=number)
        reply = self.ask(StoreRequest(Op.INCREMENT, key, b"1", origin=origin, ttl=ttl))
        if message < known:
            reach("a message writes after it has ended")
            assert reply.code == Code.REFUSED
            return
        if (scope, number) not in self.totals:
            self.note_write(key, self.values.get(key, 0) + 1, ttl, replaces=False)
            self.totals[scope, number], self.watermarks[scope] = self.values[key], max(known, watermark)
        elif message == known > 0:
            reach("the message at the watermark runs again")
        assert int(reply.value) == self.totals[scope, number]

    def delete(self, key: str) -> None:
        is_session = key.startswith(SESSION) and self.rng.random() < 0.5
        self.ask(StoreRequest(Op.DROP, SESSION) if is_session else StoreRequest(Op.DELETE, key))
        self.forget(SESSION if is_session else key)

    def wait(self, key: str) -> None:
        self.now_ms += self.rng.choice([1, 9, 10])
        for name in [name for name, at in self.expires_at.items() if at <= self.now_ms]:
            reach("a session expires" if name == SESSION else "a key expires")
            self.forget(name)

    def rebuild(self, key: str) -> None:
        disk = dict(words.disk_changes(rows_of(self.store)))
        self.serve(StoreContent.from_rows(words.DiskReader().rows(sorted(disk.items()))))

    def check(self) -> None:
        replies = {key: self.ask(StoreRequest(Op.GET, key)) for key in KEYS}
        assert {key: int(reply.value) for key, reply in replies.items() if reply.code == Code.OK} == self.values


@pytest.mark.reaches(
    "a message writes after it has ended",
    "the message at the watermark runs again",
    "a key expires",
    "a session expires",
)
@random_examples(40)
def test_counters_and_expiries_are_those_of_a_dict(seed: int) -> None:
    example = Example(rng := Random(seed))
    optional = [example.set, example.compare_and_set, example.delete, example.rebuild]
    steps = [example.increment, example.increment, example.wait, *rng.sample(optional, rng.randint(1, 4))]
    for step in rng.choices(steps, k=40):
        step(rng.choice(KEYS))
        example.check()
