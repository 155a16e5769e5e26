"""A `def` live generator that waits in `store.watch` is closed when its reader leaves."""

import contextvars
import logging
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

import palm
from palm import RegisteredServer
from palm.sim.timeline.targets import key_of
from palm.testing import simulate

CLOSED_WITHIN_S = 2.5


def room_server(events: list[str]) -> type:
    class Room(RegisteredServer):
        @palm.middleware
        def around(self, call):
            yield

        @palm.rpc(live=True, concurrency=1)
        def listen(self, how: str) -> Iterator[bytes]:
            try:
                yield b"welcome"
                yield from getattr(self, f"_{how}")()
                events.append("continued")
            finally:
                self.store.put("left", b"yes")
                events.append("closed")

        @palm.rpc(live=True, concurrency=1, cancellable=False)
        def listen_to_the_end(self) -> Iterator[bytes]:
            yield b"welcome"
            events.append(next(self.store.watch("said")).key)

        def listen_without_live(self, payload: bytes) -> Iterator[bytes]:
            yield b"welcome"
            events.append(next(self.store.watch("said")).key)

        def _quiet(self):
            for change in self.store.watch("said"):
                yield change.value

        def _in_session(self):
            for change in self.store.session("room").watch(timeout=3_600):
                yield change.value

        def _filtered(self):
            for change in self.store.watch("noise"):
                if change.value == b"never":
                    yield change.value

        def _checking(self):
            for change in self.store.watch("said"):
                if self.message.cancelled:
                    break
                yield change.value

        def _checking_after_timeouts(self):
            changes = self.store.watch("said", timeout=1)
            while not self.message.cancelled:
                with suppress(palm.errors.WaitTimeout):
                    yield next(changes).value

        def _ignoring_timeouts(self):
            changes = self.store.watch("said", timeout=1)
            while True:
                with suppress(palm.errors.WaitTimeout):
                    yield next(changes).value

        def _retrying(self):
            while True:
                try:
                    yield from self._quiet()
                except Exception:
                    continue

        def _after_an_error(self):
            try:
                raise palm.errors.WatchGap("too far behind")
            except palm.errors.WatchGap:
                yield from self._quiet()

        def _watching_in_finally(self):
            try:
                yield from self._quiet()
            finally:
                events.append(next(self.store.watch("said")).key)

        def _polling(self):
            try:
                while not self.message.cancelled:
                    time.sleep(0.1)
            finally:
                events.append(next(self.store.watch("said")).key)
            yield b"too late"

        def _with_a_thread(self):
            def follow():
                events.append(next(self.store.watch("said")).key)

            threading.Thread(target=contextvars.copy_context().run, args=(follow,)).start()
            yield from self._quiet()

    return Room


@pytest.fixture
def events() -> list[str]:
    return []


@pytest.fixture
def sim(events: list[str]):
    with simulate(room_server(events), seed=1) as sim:
        yield sim


def visit(sim, client, route: str, payload) -> None:
    results = client.stream(route, payload, timeout=1)
    assert next(results) == b"welcome"
    sim.run(5)
    results.close()


@pytest.mark.parametrize("how", ["quiet", "in_session", "filtered", "checking", "retrying", "after_an_error"])
def test_generator_is_closed_and_frees_its_slot(sim, events: list[str], how: str, caplog) -> None:
    client = sim.client()
    store = client.store("room")
    store.put("left", b"no")

    for visits in (1, 2):
        visit(sim, client, "room.listen", {"how": how})
        assert len(events) == visits - 1
        for _ in range(10):
            store.put("noise", b"")
            sim.run(CLOSED_WITHIN_S / 10)
        assert events == ["closed"] * visits

    assert store.get("left") == b"yes"
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("route", "payload", "expected"),
    [
        ("listen_to_the_end", {}, ["said"]),
        ("listen_without_live", b"", ["said"]),
        ("listen", {"how": "watching_in_finally"}, ["said", "closed"]),
        ("listen", {"how": "polling"}, ["said", "closed"]),
        ("listen", {"how": "with_a_thread"}, ["closed", "said"]),
    ],
)
def test_other_watches_continue(sim, events: list[str], route: str, payload, expected: list[str]) -> None:
    client = sim.client()
    client.store("room").put("left", b"no")
    visit(sim, client, f"room.{route}", payload)
    sim.run(20)

    client.store("room").put("said", b"goodbye")
    sim.run(1)

    assert events == expected


def test_change_that_arrives_after_the_reader_has_left_is_delivered(sim, events: list[str]) -> None:
    """A generator that checks `cancelled` can then leave its loop, and run the code after it."""
    client = sim.client()
    client.store("room").put("left", b"no")
    visit(sim, client, "room.listen", {"how": "checking"})
    sim.run(0.2)

    client.store("room").put("said", b"goodbye")
    sim.run(1)

    assert events == ["continued", "closed"]


@pytest.mark.parametrize(
    ("how", "expected"), [("checking_after_timeouts", ["continued", "closed"]), ("ignoring_timeouts", ["closed"])]
)
def test_timeout_is_raised_before_the_watch_ends(sim, events: list[str], how: str, expected: list[str]) -> None:
    client = sim.client()
    client.store("room").put("left", b"no")
    visit(sim, client, "room.listen", {"how": how})
    sim.run(CLOSED_WITHIN_S)

    assert events == expected


def test_failure_report_can_read_the_steps_of_a_watch(sim) -> None:
    """The watch's first request has no key."""
    client = sim.client()
    client.store("room").put("left", b"no")
    visit(sim, client, "room.listen", {"how": "quiet"})

    assert None in [key_of(step) for step in sim.timeline.steps if step.kind == "store"]
