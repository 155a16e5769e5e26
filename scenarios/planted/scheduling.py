"""Planted bugs in send windows, fair queues, load shedding and outlier ejection."""

from __future__ import annotations

from palm.lab.mutation import Function, disable_condition, prepend, remove_statements, replace_name, replace_result
from palm.lab.planted import Planted


def _trust_every_return(function: Function) -> None:
    """Disable both checks with which a server detects a duplicate copy of a message that the next stage sent back. One
    check requires the copy to come from the instance that the message was last sent to, and the other compares attempt
    numbers.
    """
    replace_name("last_sent_to", "peer")(function)
    replace_name("at_most_once", "False")(function)


BUGS = (
    # -- fairness ------------------------------------------------------------------------------------------------------
    Planted(
        "turns-are-free",
        "core.scheduling.fair_queue:FairQueue.charge",
        prepend("return"),
        "the client that came first keeps its turn for as long as it has messages",
        {"load/fairness": "custom"},
    ),
    Planted(
        "calls-queue-like-jobs",
        "core.message:effective_priority_of",
        replace_result("2 * priority"),
        "a single call takes turns with batch jobs instead of going first",
        {"load/calls-first": "latency"},
    ),
    Planted(
        "low-priority-starves",
        "core.scheduling.fair_queue:FairQueue.next_queue",
        disable_condition("MAX_SKIPPED_TURNS"),
        "a job gets no turn while a more urgent one has messages",
        {"load/priority": "custom"},
    ),
    # -- moving queued calls -------------------------------------------------------------------------------------------
    Planted(
        "free-slots-are-not-offered",
        "core.server.slot_hints:SlotHints.offer",
        prepend("return []"),
        "a call waits behind another client's call while other instances are idle",
        {"load/queued-calls": "latency"},
    ),
    # -- affinity ------------------------------------------------------------------------------------------------------
    Planted(
        "keys-hashed-modulo",
        "core.client.affinity:ranked",
        replace_result("links and (2 * sorted(links, key=_PEER))[sum(key) % len(links) :][: len(links)]"),
        "most keys move whenever an instance joins or leaves",
        {"restart/affinity": "program"},
    ),
    # -- subsets -------------------------------------------------------------------------------------------------------
    Planted(
        "referrals-ignored",
        "core.peers.pool:LinkPool.on_referrals",
        prepend("return"),
        "a client does not connect to the instance of a later stage that has its result",
        {"load/subsets": "exactly-once"},
    ),
    Planted(
        "subset-never-grows",
        "core.peers.subset:Subset._needed_for",
        replace_result("MIN_SUBSET"),
        "a burst of messages stays on three instances while the others are idle",
        {"load/subsets": "goodput"},
    ),
    Planted(
        "sends-before-the-handshake",
        "core.server.forwarder:Forwarder._without_connecting",
        prepend("return windows"),
        "a result goes to an instance that failed while its connection was closed",
        {"load/frozen-while-idle": "latency"},
    ),
    # -- send windows --------------------------------------------------------------------------------------------------
    Planted(
        "work-waits-at-the-instance",
        "core.instance:Instance.slots_for",
        replace_result("0"),
        "a sender gives a whole job to the instances that are running, so new ones get nothing",
        {"load/scale-out": "goodput"},
    ),
    Planted(
        "round-trip-ignored",
        "core.scheduling.send_window:SendWindow.record_finished",
        prepend("self.destination.rtt_ns = 0"),
        "a send window is too small for a link with a long round trip",
        {"load/long-link": "goodput"},
    ),
    Planted(
        "backpressure-across-stages",
        "core.server.forwarder:Forwarder.is_backed_up",
        replace_result("bool(self.outbox.count)"),
        "a stage withholds its reports because of an earlier stage's results, so a route that returns to it stalls",
        {"load/twice": "exactly-once"},
    ),
    Planted(
        "rate-per-instance",
        "runtime.scheduler:Scheduler.on_registry_event",
        remove_statements("interval_ns"),
        "each instance uses the whole rate limit of its server",
        {"load/rate-limit": "custom"},
    ),
    # -- returned messages ---------------------------------------------------------------------------------------------
    Planted(
        "drain-returns-nothing",
        "core.server.rejections:Rejections.withdraw",
        replace_result("[]"),
        "a draining instance runs its whole queue instead of returning it",
        {"load/drain-first-stage": "custom"},
    ),
    Planted(
        "returned-and-dropped",
        "core.server.forwarder:Forwarder.on_returned",
        remove_statements("_requeue"),
        "a stage drops the messages that the next stage returns",
        {"load/drain-later-stage": "exactly-once"},
    ),
    Planted(
        "leader-ignores-returns",
        "core.parallel.dispatch:Dispatch.on_handed_back",
        prepend("return"),
        "a leader believes that a worker still has the messages that it has returned",
        {"load/drain-parallel": "exactly-once"},
    ),
    Planted(
        "attempt-used-twice",
        "core.server.node:ServerNode.raise_attempts",
        prepend("return"),
        "a message that a leader has returned is resent with an attempt that a worker has already refused",
        {"load/drain-leader": "exactly-once"},
    ),
    Planted(
        "duplicate-return-believed",
        "core.server.forwarder:Forwarder.on_returned",
        _trust_every_return,
        "a stage sends a message on once for each copy of its return, so it runs twice",
        {"load/returns-on-bad-links": "at-most-once"},
    ),
    Planted(
        "lost-between-leader-and-worker",
        "core.parallel.dispatch:Dispatch.drop_lost_in_transit",
        replace_result("[]"),
        "a leader waits forever for an at-most-once message that was lost on its way to a worker",
        {"load/lost-once-parallel": "drained"},
    ),
    # -- overload and failing instances --------------------------------------------------------------------------------
    Planted(
        "nothing-is-shed",
        "core.scheduling.throughput:Throughput.excessive_wait",
        prepend("return None"),
        "calls that cannot meet their deadline wait in a queue until they expire",
        {"load/overload": "custom"},
    ),
    Planted(
        "outlier-stays-in",
        "core.scheduling.outliers:Health.is_outlier",
        replace_result("False"),
        "an instance that fails every message at once gets most of a job",
        {"load/outlier": "custom"},
    ),
    Planted(
        "retry-stays-at-the-instance",
        "core.server.rejections:Rejections.sender_handles_retries",
        replace_result("False"),
        "a message is retried on the broken instance until it has no retries left",
        {"load/outlier-with-retries": "exactly-once"},
    ),
)
