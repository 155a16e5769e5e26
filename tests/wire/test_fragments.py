"""Large payloads are split into small parts until the link has proved to be fast."""

from __future__ import annotations

from palm.wire.fragments import FAST_BYTES, FAST_NS, LARGE_PART_BYTES, PART_BYTES, Fragmenter

PAYLOAD = bytes(2 * LARGE_PART_BYTES)


class Link:
    """A link that carries `rate` bytes per second, behind a 4 MiB buffer."""

    def __init__(self, rate: int) -> None:
        self.rate = rate
        self.now = 10 * FAST_NS
        self._free_at = 0
        self._fragmenter = Fragmenter()

    def send(self, every_ns: int = 0) -> int:
        """Send one payload, wait `every_ns`, and return the size of its parts."""
        parts = self._fragmenter.cut(PAYLOAD, self.now)
        assert b"".join(parts) == PAYLOAD
        buffer_ns = (4 << 20) * FAST_NS // self.rate
        begins = max(self.now, self._free_at)
        self._free_at = begins + len(PAYLOAD) * FAST_NS // self.rate
        self._fragmenter.sent(
            len(PAYLOAD), lambda: self.now >= begins + len(parts[0]) * FAST_NS // self.rate - buffer_ns
        )
        self.now += every_ns
        return len(parts[0])

    def send_all_the_time(self, payloads: int) -> set[int]:
        return {self.send(len(PAYLOAD) * FAST_NS // self.rate) for _ in range(payloads)}


def test_parts_grow_on_a_fast_link() -> None:
    link = Link(rate=1 << 30)
    assert link.send_all_the_time(FAST_BYTES // len(PAYLOAD)) == {PART_BYTES}
    link.send_all_the_time(3)
    assert link.send_all_the_time(1000) == {LARGE_PART_BYTES}


def test_parts_stay_small_on_a_slow_link() -> None:
    """This holds whether the sender waits for the link or sends everything at once."""
    assert Link(rate=1 << 20).send_all_the_time(1000) == {PART_BYTES}
    link = Link(rate=1 << 20)
    assert {link.send() for _ in range(1000)} == {PART_BYTES}


def test_parts_shrink_within_a_second_when_the_link_slows_down() -> None:
    link = Link(rate=1 << 30)
    link.send_all_the_time(100)
    link.rate = 1 << 20
    slow_since = link.now
    while link.now <= slow_since + FAST_NS:
        link.send(FAST_NS // 10)
    assert link.send_all_the_time(1000) == {PART_BYTES}


def test_parts_shrink_after_a_pause() -> None:
    """The link may have changed during the pause."""
    link = Link(rate=1 << 30)
    link.send_all_the_time(100)
    link.now += 2 * FAST_NS
    assert link.send() == PART_BYTES
