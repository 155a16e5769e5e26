"""Handing over the link to a peer whose address has changed."""

from __future__ import annotations

from collections.abc import Callable

from palm.core.message import Address, Peer
from palm.runtime.link_handover import LinkHandover

PEER = Peer("one-0-0000000000")


class Link:
    def __init__(self, address: Address, *, is_up: bool = False) -> None:
        self.address, self.is_up, self.is_open = address, is_up, True
        self.on_up: Callable[[], None] = lambda: None

    def close(self) -> None:
        assert self.is_open, "only once"
        self.is_open = False


def test_old_link_is_replaced_once_the_new_one_is_up() -> None:
    """The old link is still read for a short time. A link that is superseded before it comes up replaces nothing."""
    current, delayed = {PEER: Link("a", is_up=True)}, list[Callable[[], None]]()

    def switch_link(peer: Peer, link: Link) -> Link:
        old_link, current[peer] = current[peer], link
        return old_link

    handover = LinkHandover(switch_link, delayed.append)
    first, never, second, third = current[PEER], Link("b"), Link("c"), Link("d", is_up=True)
    handover.begin(PEER, never)
    assert PEER in handover and handover.is_connecting(PEER, "b") and not handover.is_connecting(PEER, "c")
    handover.begin(PEER, second)
    never.on_up()
    assert not never.is_open and current[PEER] is first
    second.on_up()
    second.on_up()
    assert PEER not in handover and current[PEER] is second and first.is_open and len(delayed) == 1
    delayed.pop()()
    assert not first.is_open and second.is_open

    handover.begin(PEER, third)
    assert current[PEER] is third and second.is_open, "it was up already"
    handover.begin(PEER, last := Link("e"))
    handover.close()
    delayed.pop()()
    assert not (second.is_open or last.is_open) and third.is_open and PEER not in handover
