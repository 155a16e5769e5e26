"""A listener follows the cluster's security state, accepting only members or anyone. The network is simulated."""

from __future__ import annotations

from functools import partial

from palm.core.peers.address import without_key
from palm.ports.transport import Address
from palm.runtime.security.secure_listener import SecureListener
from palm.sim.world import World
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import State, encode_state, secure_key
from tests.support.kernels import run_to_end

S = 1_000_000_000


def test_old_address_stays_open_until_unused_or_the_transition_completes() -> None:
    """New dialers get the latest address. A process that starts in a secure cluster never has an open one."""
    world = World(7)
    me, far, late = (world.host(name) for name in ("me", "far", "late"))
    complete, registry = partial(run_to_end, world.kernel), far.registry
    moves, warned = list[tuple[Address, bool]](), list[str]()
    guarding = SecureListener(me, me.transport, "palm", warn=warned.append, on_move=lambda *move: moves.append(move))

    def set_state(state: State) -> list[bool]:
        complete(registry.put(secure_key("palm"), encode_state(state)))
        return announcements()

    def announcements() -> list[bool]:
        """Return, for each announcement of the latest address, whether peers still used the old one."""
        complete(world.kernel.sleep(5 * S))
        assert {address for address, _ in moves} <= {me.transport.bind()}
        shown = [moving for _, moving in moves]
        moves.clear()
        return shown

    def connect() -> None:
        far.transport.connect(me.transport.peer, me.transport.bind())

    for host in (me, far, late):
        host.transport.start(lambda arrivals: None)
    complete(registry.put(f"{cluster_prefix('palm')}clients/{far.transport.peer}", b"x"))
    complete(guarding.start())
    connect()
    assert without_key(me.transport.bind())[1] == "" and announcements() == []
    assert set_state("securing") == [True] and without_key(me.transport.bind())[1]
    connect()
    assert announcements() == [False] and set_state("on") == [False, False]
    assert set_state("opening") == [True] and without_key(me.transport.bind())[1] == ""
    assert set_state("open") == [False, False] and me.transport.previous_links == 0
    connect()
    assert set_state("on") == [True, False, False], "in one step"

    complete(SecureListener(late, late.transport, "palm").start())
    assert without_key(late.transport.bind())[1]
    complete(registry.delete(secure_key("palm")))
    assert announcements() == [] and len(warned) == 1
