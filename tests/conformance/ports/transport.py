"""The conformance suite for `palm.ports.transport.Transport`, independent of sockets and the simulator.

A check takes a `World`, awaits only the world and `Transport.aclose`, and fails with AssertionError. `CHECKS` runs on
both the real and the simulated network, and every adapter must pass all of them. In a fresh world, the network is fast
(a few ms) and loses nothing.
"""

from __future__ import annotations

from tests.conformance.ports import transport_frames, transport_links
from tests.conformance.ports.transport_world import Check, Inbox, Member, World, echo_with, linked

__all__ = ["CHECKS", "Check", "Inbox", "Member", "World", "echo_with", "linked"]

CHECKS: tuple[Check, ...] = tuple(
    check
    for theme in (transport_frames, transport_links)
    for name, check in vars(theme).items()
    if name.startswith("check_")
)
"""All checks, in definition order."""
