"""Warns before etcd reaches its storage quota. A full etcd rejects all writes, so no server or client can start."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from palm.errors import RegistryError
from palm.ports.host import Host
from palm.ports.registry import StorageUsage

WARN_AT_FRACTION = 0.8
"""The fraction of etcd's storage quota at which warnings start."""
FIRST_CHECK_NS = 10_000_000_000
CHECK_INTERVAL_NS = 300_000_000_000


def quota_warning(usage: StorageUsage) -> str:
    """Return a warning that says how to free space if etcd is nearly full, and an empty string otherwise."""
    if not usage.quota_bytes or usage.size_bytes < WARN_AT_FRACTION * usage.quota_bytes:
        return ""
    if usage.in_use_bytes < usage.size_bytes // 2:
        remedy = "Most of that is free space: run `etcdctl defrag --cluster`"
    else:
        remedy = "Set its --auto-compaction-retention or raise its --quota-backend-bytes"
    size_mib, quota_mib = usage.size_bytes / 2**20, usage.quota_bytes / 2**20
    return (
        f"etcd's database is at {size_mib / quota_mib:.0%} of its quota ({size_mib:.0f} of {quota_mib:.0f} MiB); "
        f"at 100% no server or client can start. {remedy}"
    )


async def monitor_quota(host: Host, should_check: Callable[[], bool], warn: Callable[[str], None]) -> None:
    """Periodically check whether etcd is nearly full, until the task is cancelled. A check is skipped if `should_check`
    returns false.
    """
    await host.sleep(FIRST_CHECK_NS)
    while True:
        with suppress(RegistryError):  # the lease renewals report an outage
            if should_check() and (warning := quota_warning(await host.registry.usage())):
                warn(warning)
        await host.sleep(CHECK_INTERVAL_NS)
