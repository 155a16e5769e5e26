"""After a crash, a simulated disk holds a prefix of the pending commits, and each commit is atomic."""

from __future__ import annotations

from palm.sim.draws import DrawKey
from palm.sim.kernel import NANOSECONDS
from palm.sim.storage import Disk, SimStorage
from palm.sim.world import World


def keys_after_crash(seed: int, *, full: bool = False) -> tuple[bytes, ...]:
    """Return the keys on disk after three commits of two keys each, and a crash before any is confirmed."""
    disk, host = Disk(), World(seed).host("one")
    storage = SimStorage(host, disk)
    confirmed: list[str] = []
    for number in b"123":
        storage.commit([(b"a%d" % number, b"x"), (b"b%d" % number, b"x")], confirmed.append)
    disk.full = full
    host.crash()
    survived = disk.lose_power(DrawKey(seed, "power"))
    host.kernel.run(NANOSECONDS)
    assert confirmed == [] and len(disk.data) == 2 * survived and not disk.unsynced
    return tuple(sorted(disk.data))


def test_crash_keeps_a_prefix_of_unconfirmed_commits() -> None:
    """All four possible outcomes occur, and no others."""
    keys = [[f"{side}{number}".encode() for side in "ab"] for number in b"123"]
    whole = [tuple(sorted(key for commit in keys[:count] for key in commit)) for count in range(4)]
    assert {keys_after_crash(seed) for seed in range(60)} == set(whole)


def test_full_disk_keeps_no_unconfirmed_commit() -> None:
    assert {keys_after_crash(seed, full=True) for seed in range(20)} == {()}
