"""Elections, leaders and their workers."""

from __future__ import annotations

from palm.lab.mutation import first, instead, never, result, without
from palm.lab.planted.bug import Planted

BUGS = (
    # -- leaders -------------------------------------------------------------------------------------------------------
    Planted(
        "stale-term-accepted",
        "core.peers.terms:Leadership.holds",
        first("self.until = max(self.until, now + 1_000_000_000); return self.term > 0"),
        "a leader goes on with its term, although that is over and a later one has begun",
        {"butterfly/clocks": "one-holder", "butterfly/leader-frozen": "one-holder"},
    ),
    Planted(
        "lease-kept-after-expiry",
        "runtime.registry.election:Election._on_lease_changed",
        instead("valid_until", "1 << 62"),
        "a leader acts on although its lease has run out: two of them lead",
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
        "core.peers.terms:Outage.holds",
        first("return False"),
        "a leader stops handing out work when the registry is away for longer than a lease",
        {
            "real/no-registry": "goodput",
            "butterfly/no-registry": "goodput",
            "scatter/no-registry": "goodput",
            "reduce/no-registry": "exactly-once",
        },
    ),
    Planted(
        "silence-says-nothing",
        "core.parallel.butterfly:ButterflyNode._look_around",
        instead("silent", "[]"),
        "while the registry is away, a leader waits for ever for a worker that is gone",
        {"poison/no-registry": "never expired job main", "butterfly/no-registry": "exactly-once"},
    ),
    Planted(
        "leader-not-watched",
        "runtime.registry.election:Election._wait_for_vacancy",
        first("await self._host.sleep(10**12)"),
        "nobody notices that the leader is gone",
        {
            "real/leader-crash": "exactly-once",
            "butterfly/leader-crash": "latency",
            "scatter/leader-crash": "latency",
        },
    ),
    Planted(
        "late-watch-believed",
        "runtime.registry.election:Election._wait_for_vacancy",
        instead("RESYNC_INTERVAL_NS", "10**15"),
        "nobody notices that the leader is gone while the watch of its key is late",
        {"registry/late-watch": "custom"},
    ),
    Planted(
        "lost-answer-lost-office",
        "runtime.registry.election:Election._create_key",
        instead("lease", "NO_LEASE"),
        "a leader whose election was answered to nobody does not know that it leads",
        {"registry/unsure": "exactly-once"},
    ),
    Planted(
        "unheard-leader-stays",
        "core.parallel.butterfly:ButterflyNode._react",
        without("StepAside"),
        "a leader whom no worker hears goes on leading",
        {"butterfly/unheard-leader": "latency"},
    ),
    Planted(
        "kept-for-the-old-leader",
        "core.client.node:ClientNode._instance_up",
        without("take_back"),
        "a client leaves its messages with a leader that nobody hears, though another one leads",
        {"butterfly/unheard-leader": "latency"},
    ),
    Planted(
        "unheard-caller",
        "core.server.node:ServerNode._heard",
        without("misses"),
        "nobody heeds a caller that does not reach the leader",
        {"butterfly/leader-out-of-reach": "latency", "butterfly/stage-out-of-reach": "latency"},
    ),
    Planted(
        "left-behind-the-old-leader",
        "core.client.node:ClientNode._instance_up",
        without("silenced_behind"),
        "a client waits for the answers of a later stage's leader that it does not reach, though another one leads",
        {"butterfly/leader-out-of-reach": "latency"},
    ),
    Planted(
        "unheard-primary-stays",
        "core.store.node:StoreNode._step_aside",
        first("return []"),
        "a store's primary whom no caller hears goes on leading",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "leads-without-siblings",
        "core.store.node:StoreNode._advance_primary",
        without("_follow"),
        "the primary of a store that nobody has used yet knows no other instance, and hears of no complaint",
        {"store/unheard-at-first-use": "custom"},
    ),
    Planted(
        "copies-struck-off-in-doubt",
        "core.store.primary:Primary._may_be_cut_off",
        first("return False"),
        "a primary that is cut off takes itself for the only copy, and the next one waits for it",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "asked-the-old-primary",
        "core.client.node:ClientNode._instance_up",
        without("_ask_next_primary"),
        "a client waits for the answer of a silent primary, though another one leads",
        {"store/unheard-primary": "custom"},
    ),
    Planted(
        "lost-with-the-old-leader",
        "core.server.losses:Losses.silenced",
        first("return []"),
        "nobody is told what a later stage's leader had that is silent to the stage before",
        {"butterfly/stage-out-of-reach": "latency"},
    ),
    Planted(
        "terms-begin-again",
        "runtime.registry.election:Election._has_lost_data",
        first("return False"),
        "a registry that has lost its data elects a leader whose term is an old one",
        {
            "registry/forgets": "exactly-once",
            "registry/goes-back": "exactly-once",
            "real/leader-crash": "exactly-once",
        },
    ),
    Planted(
        "no-room-for-the-old-leader",
        "runtime.registry.election:Election._on_registry_silent",
        without("_campaign_after"),
        "after an outage another instance leads beside the one that led all the time",
    ),
    # -- leaders and their workers -------------------------------------------------------------------------------------
    Planted(
        "answer-of-the-wrong-worker",
        "core.parallel.dispatch:Dispatch.answered",
        without("worker"),
        "a leader takes an answer from a worker whose message it has given to another",
        {"real/worker-frozen": "Error", "butterfly/worker-frozen": "Error"},
    ),
    Planted(
        "given-again-and-not-noted",
        "core.parallel.dispatch:Dispatch._requeue",
        without("update"),
        "the answer of a worker that a message was given to in place of another is nobody's",
        {"real/worker-crash": "exactly-once", "butterfly/worker-crash": "exactly-once"},
    ),
    Planted(
        "lost-with-its-worker",
        "core.parallel.dispatch:Dispatch._lose",
        without("_requeue"),
        "what a worker had when it died is given to nobody",
        {"scatter/part-worker-crash": "exactly-once", "chaos/scatter": "exactly-once"},
    ),
    Planted(
        "suspects-close-a-worker-for-good",
        "core.parallel.dispatch:Dispatch._try_suspects",
        result("{} | {peer for peer, one in workers.items() if any(piece.deaths for piece in one.pieces)}"),
        "a worker that tries a message that others died with gets nothing else until that has ended",
        {"butterfly/calls-itself": "exactly-once", "butterfly/long-suspects": "latency"},
    ),
    Planted(
        "no-worker-beside-the-leader",
        "core.kinds:processes",
        first("return workers"),
        "of the processes that were asked for, one leads and does not work",
        {"butterfly/workers": "latency"},
    ),
    Planted(
        "silent-shard-waited-for",
        "core.parallel.scatter:Scatter._scattered",
        never("part_deadline"),
        "a part that never answers holds up its message beyond the time it was given",
        {"scatter/silent-shard": "exactly-once"},
    ),
)
