"""Planted bugs in store replication and recovery."""

from __future__ import annotations

from palm.lab.mutation import prepend, remove_statements, replace_result
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "answered-before-the-copies",
        "core.store.primary:Primary._committed_version",
        remove_statements("version_of"),
        "a write is acknowledged before every in-sync replica has it",
        {"store/minority": "linearizable"},
    ),
    Planted(
        "increment-ignores-the-counter",
        "core.store.key_value:StoreContent._incremented_value",
        replace_result("int(request.value)"),
        "an increment overwrites the increments before it",
        {"store/atomic": "linearizable"},
    ),
    Planted(
        "keys-expire-late",
        "core.store_data.expiries:Expiries.next_expired",
        prepend("now_ms -= 100"),
        "a key can still be read after its ttl",
        {"store/expiry": "linearizable"},
    ),
    Planted(
        "answered-before-the-disk",
        "core.store.replica:Replica._record_change",
        prepend("self.persisted = self.store.position"),
        "a durable replica acknowledges a write before it is on disk",
        {"store/disks": "linearizable"},
    ),
    Planted(
        "disk-full-and-ignored",
        "core.store.replica:Replica.on_written",
        prepend('error = ""'),
        "a write that the disk rejected counts as persisted",
        {"store/disk-full": "linearizable"},
    ),
    Planted(
        "said-anew-every-second",
        "core.store.backups:Backups._queue_command",
        prepend("if now >= backup.sent_at + RESEND_AFTER_NS: backup.command = None"),
        "a command is reissued after one second without an answer, and the answer to the original is ignored",
        {"store/slow-link": "exactly-once"},
    ),
    Planted(
        "registry-believed",
        "core.store.recovery:Recovery.find_newest_replica",
        prepend("return None"),
        "a store starts empty because a registry that lost its data has no record of it",
        {"store/registry-forgets": "linearizable"},
    ),
    Planted(
        "hasty-newcomer",
        "core.store.primary:Primary._is_too_early",
        replace_result("False"),
        "the first leader after the registry lost its data starts an empty store, although clients know a later term",
        {"store/newcomer": "exactly-once"},
    ),
    Planted(
        "replica-leaves-before-the-handover",
        "runtime.store_handover:StoreHandover._is_needed",
        replace_result("False"),
        "draining instances exit with the only replicas while a new instance is still copying the store",
        {"store/handover": "exactly-once"},
    ),
)
