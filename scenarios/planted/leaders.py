"""Planted bugs in elections, leaders and workers."""

from __future__ import annotations

from palm.lab.mutation import disable_condition, prepend, remove_statements, replace_name, replace_result
from palm.lab.planted import Planted

BUGS = (
    # -- leaders -------------------------------------------------------------------------------------------------------
    Planted(
        "stale-term-accepted",
        "core.peers.terms:Leadership.is_valid",
        prepend("self.until = max(self.until, now + 1_000_000_000); return self.term > 0"),
        "a leader continues its term after a later one has begun",
        {"butterfly/clocks": "one-holder", "butterfly/leader-frozen": "one-holder"},
    ),
    Planted(
        "lease-kept-after-expiry",
        "runtime.registry.election:Election.on_lease_changed",
        replace_name("valid_until", "1 << 62"),
        "a leader keeps acting after its lease has expired, so there are two leaders",
        {
            "butterfly/clocks": "one-holder",
            "butterfly/leader-frozen": "one-holder",
            "chaos/butterfly": "one-holder",
            "chaos/store": "one-holder",
            "store/partition": "linearizable",
        },
    ),
    Planted(
        "no-work-without-a-registry",
        "core.peers.terms:Outage.is_ongoing",
        prepend("return False"),
        "a leader stops dispatching work when the registry is down for longer than a lease",
        {
            "real/no-registry": "goodput",
            "butterfly/no-registry": "goodput",
            "scatter/no-registry": "goodput",
            "reduce/no-registry": "exactly-once",
        },
    ),
    Planted(
        "silence-says-nothing",
        "core.parallel.butterfly:ButterflyNode._tick_leader",
        replace_name("silent_workers", "[]"),
        "while the registry is down, a leader waits forever for a dead worker",
        {"poison/no-registry": "never expired job main", "butterfly/no-registry": "exactly-once"},
    ),
    Planted(
        "leader-not-watched",
        "runtime.registry.election:Election._wait_for_vacancy",
        prepend("await self._host.sleep(10**12)"),
        "the loss of the leader is not detected",
        {
            "real/leader-crash": "exactly-once",
            "butterfly/leader-crash": "latency",
            "scatter/leader-crash": "latency",
        },
    ),
    Planted(
        "late-watch-believed",
        "runtime.registry.election:Election._wait_for_vacancy",
        replace_name("RESYNC_INTERVAL_NS", "10**15"),
        "the loss of the leader is not detected while the watch on its key is delayed",
        {"registry/late-watch": "custom"},
    ),
    Planted(
        "lost-answer-lost-office",
        "runtime.registry.election:Election._create_key",
        replace_name("lease", "NO_LEASE"),
        "an instance that won an election but lost the response does not know that it leads",
        {"registry/unsure": "exactly-once"},
    ),
    Planted(
        "unheard-leader-stays",
        "core.parallel.butterfly:ButterflyNode._dispatch",
        remove_statements("Resign"),
        "a leader that no worker can reach does not step down",
        {"butterfly/unheard-leader": "latency"},
    ),
    Planted(
        "kept-for-the-old-leader",
        "core.client.node:ClientNode._on_instance_up",
        remove_statements("requeue_from"),
        "a client leaves its messages with an unreachable leader after another one is elected",
        {"butterfly/unheard-leader": "latency"},
    ),
    Planted(
        "unheard-caller",
        "core.server.node:ServerNode._on_control",
        remove_statements("set_unreachable_leader"),
        "a client's report that it cannot reach the leader is ignored",
        {"butterfly/leader-out-of-reach": "latency", "butterfly/stage-out-of-reach": "latency"},
    ),
    Planted(
        "left-behind-the-old-leader",
        "core.client.node:ClientNode._on_instance_up",
        remove_statements("on_leader_replaced_downstream"),
        "a client keeps waiting for a later stage's unreachable leader after another one is elected",
        {"butterfly/leader-out-of-reach": "latency"},
    ),
    Planted(
        "unheard-primary-stays",
        "core.store.node:StoreNode._resign_if_unreachable",
        prepend("return []"),
        "a store's primary that no client can reach does not step down",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "leads-without-siblings",
        "core.store.node:StoreNode._advance_primary",
        replace_name("_watch_siblings", "[]"),
        "the primary of an unused store does not track its siblings, so it misses reports that it is unreachable",
        {"store/unheard-at-first-use": "custom"},
    ),
    Planted(
        "copies-struck-off-in-doubt",
        "core.store.primary:Primary._may_be_cut_off",
        prepend("return False"),
        "a partitioned primary removes all other replicas from the set, so the next primary waits for it",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "asked-the-old-primary",
        "core.client.node:ClientNode._on_instance_up",
        remove_statements("_resend_to_new_primary"),
        "a client keeps waiting for an unresponsive primary after another one is elected",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "lost-with-the-old-leader",
        "core.server.losses:LossReporter.on_leader_replaced",
        prepend("return []"),
        "messages held by a later stage's unresponsive leader are not reported to the client",
        {"butterfly/stage-out-of-reach": "latency"},
    ),
    Planted(
        "terms-begin-again",
        "runtime.registry.election:Election._has_lost_data",
        prepend("return False"),
        "after losing its data, the registry elects a leader with an old term",
        {
            "registry/forgets": "exactly-once",
            "registry/goes-back": "exactly-once",
            "real/leader-crash": "exactly-once",
        },
    ),
    Planted(
        "no-room-for-the-old-leader",
        "runtime.registry.election:Election.on_registry_silent",
        remove_statements("_campaign_after"),
        "after an outage, a second leader is elected alongside the one that kept leading",
    ),
    # -- leaders and their workers -------------------------------------------------------------------------------------
    Planted(
        "answer-of-the-wrong-worker",
        "core.parallel.unit_table:_pop_indexed",
        remove_statements("worker"),
        "a leader accepts a result from a worker after reassigning its message",
        {"real/worker-frozen": "Error", "butterfly/worker-frozen": "Error"},
    ),
    Planted(
        "given-again-and-not-noted",
        "core.parallel.unit_table:UnitTable.requeue",
        remove_statements("index"),
        "the result from the worker that a message was reassigned to is ignored",
        {"real/worker-crash": "exactly-once", "butterfly/worker-crash": "exactly-once"},
    ),
    Planted(
        "lost-with-its-worker",
        "core.parallel.dispatch:Dispatch._reassign_unit",
        remove_statements("requeue"),
        "the messages of a dead worker are not reassigned",
        {"scatter/part-worker-crash": "exactly-once", "chaos/scatter": "exactly-once"},
    ),
    Planted(
        "suspects-close-a-worker-for-good",
        "core.parallel.suspects:Suspects.assign",
        replace_result("{} | {peer for peer, one in workers.items() if any(unit.deaths for unit in one.units)}"),
        "a worker that retries a suspected poison message gets no other work until it finishes",
        {"butterfly/calls-itself": "exactly-once", "butterfly/long-suspects": "latency"},
    ),
    Planted(
        "no-worker-beside-the-leader",
        "core.kinds:process_count",
        prepend("return workers"),
        "one of the requested worker processes only leads and does no work",
        {"butterfly/workers": "latency"},
    ),
    Planted(
        "silent-shard-waited-for",
        "core.parallel.scatter:Scatter._on_scattered",
        disable_condition("part_deadline"),
        "a part that never responds delays its message beyond the timeout for parts",
        {"scatter/silent-shard": "exactly-once"},
    ),
)
