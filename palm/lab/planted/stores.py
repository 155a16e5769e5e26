"""Stores and their copies."""

from __future__ import annotations

from palm.lab.mutation import first, result, without
from palm.lab.planted.bug import Planted

BUGS = (
    Planted(
        "answered-before-the-copies",
        "core.store.primary:Primary._committed_version",
        without("version_of"),
        "a write is answered before every copy that counts has it",
        {"store/minority": "linearizable"},
    ),
    Planted(
        "answered-before-the-disk",
        "core.store.replica:Replica._changed",
        first("self.persisted = self.store.position"),
        "a copy on a disk says that it has a write before the disk has it",
        {"store/disks": "linearizable"},
    ),
    Planted(
        "disk-full-and-ignored",
        "core.store.replica:Replica.written",
        first('error = ""'),
        "what a disk has refused counts as written",
        {"store/disk-full": "linearizable"},
    ),
    Planted(
        "said-anew-every-second",
        "core.store.backups:Backups._queue_command",
        first("if now >= other.sent_at + RESEND_AFTER_NS: other.command = None"),
        "what a copy has not answered in a second is said anew, and an answer to what was said before does not count",
        {"store/slow-link": "exactly-once"},
    ),
    Planted(
        "registry-believed",
        "core.store.recovery:Recovery.find_newest",
        first("return None"),
        "a store begins empty because a registry that has lost its data knows of none",
        {"store/registry-forgets": "linearizable"},
    ),
    Planted(
        "hasty-newcomer",
        "core.store.primary:Primary._is_too_early",
        result("False"),
        "who leads first after the registry has lost its data begins an empty store, whatever callers know",
        {"store/newcomer": "exactly-once"},
    ),
    Planted(
        "replica-leaves-before-the-handover",
        "runtime.store_handover:StoreHandover._is_needed",
        result("False"),
        "draining instances exit with the only replicas while a new instance is still copying the store",
        {"store/handover": "exactly-once"},
    ),
)
