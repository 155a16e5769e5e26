"""What a scatter-gather's class must have and may say, and what it is told where that cannot be."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

import pytest

from palm import ReduceServer, ScatterGatherServer
from palm.core.kinds import Policy, traits_of
from palm.errors import BadRequest
from palm.observe.log_ring import LogRing
from palm.runtime.user_code.functions import functions_of, hooks_of, listed_by_default
from palm.runtime.user_code.hooks import Lifecycle, lifecycle_of, run_hook
from palm.runtime.user_code.process_context import CLOSE_NS, ProcessContext, at_hand
from palm.sim.user_code import sandbox
from palm.sim.world import World


class Words(ScatterGatherServer):
    partial = "skip"
    part_deadline = 1.5

    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield from payload.split()

    def count(self, part: bytes) -> bytes:
        return part

    def gather(self, results: tuple[bytes, ...]) -> bytes:
        return b"".join(results)


class Half(ScatterGatherServer):
    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield payload


def test_a_scatter_gather_has_a_policy_and_two_hooks() -> None:
    """The hooks are no functions: nobody may call them, nor name them as such."""
    server = Words()
    assert traits_of(server).scatter == Policy(partial="skip", part_deadline=1_500_000_000)
    assert sorted(hooks_of(server)) == ["gather", "scatter"]
    assert listed_by_default(server) == ["count"]
    with pytest.raises(BadRequest, match="'gather' of class Words is no function"):
        functions_of(server, ["count", "gather"])


def test_other_servers_may_have_functions_of_these_names() -> None:
    """They mean something to one kind only."""

    class Plain:
        kind = "RegisteredServer"

        def gather(self, message: bytes) -> bytes:
            return message

    assert listed_by_default(Plain()) == ["gather"] and hooks_of(Plain()) == {}
    assert lifecycle_of(Plain()) == Lifecycle(), "nor need it be a subclass of PALM's"


def test_what_is_missing_is_named() -> None:
    """Before the server serves."""
    with pytest.raises(BadRequest, match="class Half has no 'gather': a ScatterGatherServer needs one"):
        hooks_of(Half())


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("partial", "ignore", "class Words has partial = 'ignore'; it is one of 'fail', 'skip', 'show'"),
        ("part_deadline", 0, "part_deadline = 0; it is a time in seconds above 0, or None"),
        ("part_deadline", "1s", "part_deadline = '1s'"),
        ("part_deadline", True, "part_deadline = True"),
    ],
)
def test_a_policy_that_is_none_says_what_there_is(name: str, value: object, said: str) -> None:
    """With the class and the attribute."""
    server = Words()
    setattr(server, name, value)
    with pytest.raises(BadRequest, match=said):
        traits_of(server)


def test_methods_that_take_no_message_are_no_functions_unless_there_are_no_others() -> None:
    """A helper with parameters of its own needs no underscore; one that is alone is a mistake that is named."""

    class Helped:
        kind = "RegisteredServer"

        def area(self, width: int, height: int) -> int:
            return width * height

        def ask(self, message: bytes) -> bytes:
            return b"%d" % self.area(1, 2)

    class Alone:
        def ask(self) -> bytes:
            return b""

    assert listed_by_default(Helped()) == ["ask"]
    for server, name in ((Alone(), "ask"), (Helped(), "area")):
        with pytest.raises(BadRequest, match=f"'{name}' of class .* does not take one payload"):
            functions_of(server, [name])
    assert listed_by_default(Alone()) == ["ask"]

    class Sums(ReduceServer):
        def add(self, one: bytes, other: bytes) -> bytes:
            return one + other

        def half(self, one: bytes) -> bytes:
            return one[::2]

    assert listed_by_default(Sums()) == ["add"], "a reduction is of two payloads"


def test_a_place_in_user_code_that_no_message_leads_to_is_marked_all_the_same() -> None:
    """As in `on_start`."""
    marks: list[tuple[object, ...]] = []
    at_hand(lambda *mark: marks.append(mark))("loaded")
    assert marks == [("loaded", None, -1)]


def test_hooks_log_as_functions_do_and_what_they_raise_is_told() -> None:
    """Plain ones and coroutines; PALM's own frames are left out."""
    world, ring, told = World(7), LogRing(), list[str]()
    log = logging.getLogger("of a hook")

    def plain(term: int) -> None:
        log.warning("plain in %d", term)
        raise ValueError("one")

    async def waits(term: int) -> None:
        log.warning("waits in %d", term)
        raise ValueError("two")

    executor = world.host("me").executor("one")
    with sandbox.installed():
        for hook in (plain, waits, print):
            run_hook(executor, hook, (3,), told.append, ring)
            world.kernel.run(world.kernel.now + 1_000_000_000)
    assert [line.text for line in ring.query()] == ["plain in 3", "waits in 3"]
    assert [text.rpartition("\n")[2].partition(" (")[0] for text in told] == ["ValueError: one", "ValueError: two", ""]
    assert not any("palm/runtime" in text for text in told)
    assert f" ({__file__}, line " in told[0].rpartition("\n")[2]


def test_what_functions_share_is_closed_with_the_instance_within_two_seconds() -> None:
    """So a client of their own leaves the registry, and one that hangs holds up nobody."""
    world = World(7)
    host = world.host("me")

    class Shared:
        after = CLOSE_NS // 4

        def __init__(self, of: ProcessContext) -> None:
            """One for all functions."""

        def stop(self, stopped: Callable[[], None]) -> None:
            world.kernel.call_at(host.now() + self.after, stopped)

    class Hangs(Shared):
        after = 2 * CLOSE_NS

    context = ProcessContext(lambda name: pytest.fail("nobody calls a server"))
    for kind, takes in ((Shared, Shared.after), (Hangs, CLOSE_NS)):
        assert context.keep(kind, kind) is context.keep(kind, kind)
        began = host.now()
        world.kernel.complete(context.aclose(host))
        assert takes <= host.now() - began < takes + CLOSE_NS // 10
