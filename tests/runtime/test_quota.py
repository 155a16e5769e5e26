"""The warning before etcd's storage quota is reached."""

from __future__ import annotations

import pytest

from palm.errors import RegistryRefused
from palm.ports.registry import StorageUsage
from palm.runtime.registry.quota import CHECK_INTERVAL_NS, quota_warning
from tests.runtime.test_terms import Scene
from tests.support.kernels import run_to_end

MIB = 2**20


@pytest.mark.parametrize(
    ("size_mib", "in_use_mib", "quota_mib", "expected"),
    [
        (79, 79, 100, ""),
        (5000, 5000, 0, ""),
        (80, 80, 100, "--auto-compaction-retention"),
        (90, 10, 100, "etcdctl defrag"),
    ],
)
def test_the_warning_starts_at_80_percent_and_names_the_remedy(
    size_mib: int, in_use_mib: int, quota_mib: int, expected: str
) -> None:
    usage = StorageUsage(size_bytes=size_mib * MIB, in_use_bytes=in_use_mib * MIB, quota_bytes=quota_mib * MIB)
    assert expected in quota_warning(usage) and bool(expected) == bool(quota_warning(usage))


def test_one_instance_of_a_server_warns_while_writes_still_work() -> None:
    """Compaction ends the warnings. Without it, etcd would go on to reject writes."""
    scene = Scene("a", "b")
    registry, writer = scene.world.registry, scene.world.host("writer").registry
    registry.etcd.quota_bytes = 10 * MIB

    def write(mib: int) -> None:
        for _ in range(mib):
            run_to_end(scene.world.kernel, writer.put("/filler", bytes(MIB)))

    def warnings() -> list[str]:
        scene.run(CHECK_INTERVAL_NS / 1e9)
        return [line for one in scene.all for line in one.warned]

    write(7)
    assert warnings() == []
    write(2)
    (warning,) = warnings()
    assert "90% of its quota (9 of 10 MiB)" in warning
    registry.compact()
    assert warnings() == [warning]
    with pytest.raises(RegistryRefused, match="space exceeded"):
        write(10)
