"""Planted bugs in redelivery, deduplication, flow control and framing."""

from __future__ import annotations

from palm.lab.mutation import disable_condition, prepend, remove_statements, replace_name, replace_result
from palm.lab.planted import Planted

BUGS = (
    # -- redelivery ----------------------------------------------------------------------------------------------------
    Planted(
        "acknowledge-before-work",
        "core.client.resending:Resender._requeue_lost_flights",
        remove_statements("add_suspect"),
        "a message counts as done once an instance accepts it, so it is lost if that instance dies",
        {
            "registered/worker-crash": "exactly-once",
            "network/old-pipe": "exactly-once",
            "restart/upgrade": "exactly-once",
            "real/processes": "exactly-once",
        },
    ),
    Planted(
        "no-retry",
        "core.client.resending:Resender._resend_or_fail",
        remove_statements("requeue"),
        "a message that gets no response is never resent",
        {
            "network/one-way-cut": "exactly-once",
            "partition": "exactly-once",
            "network/resets": "exactly-once",
            "chaos/two-stages": "exactly-once",
            "chaos/reduce": "results",
            "real/one-way": "exactly-once",
            "real/connections": "exactly-once",
        },
    ),
    Planted(
        "bounced-and-forgotten",
        "core.client.resending:Resender.on_bounced",
        remove_statements("requeue"),
        "a message that could not be sent to a dead peer is not sent to another one",
        {"registered/gone-peer": "exactly-once"},
    ),
    Planted(
        "left-behind-at-an-old-address",
        "core.client.resending:Resender._requeue_lost_flights",
        remove_statements("requeue"),
        "messages held by an instance that exited cleanly are not redelivered",
        {"butterfly/old-address": "exactly-once"},
    ),
    Planted(
        "busy-is-final",
        "core.client.resending:Resender.on_rejected",
        remove_statements("delay"),
        "a message that a server rejected as busy is not resent",
        {
            "pressure/twice-through-a-slow-server": "exactly-once",
            "pressure/ten-clients": "exactly-once",
            "restart/unseen": "drained",
        },
    ),
    Planted(
        "lost-and-not-asked-for",
        "core.client.resending:Resender.on_lost_downstream",
        remove_statements("requeue"),
        "the client does not resend messages that a later stage has lost",
        {"butterfly/stage-out-of-reach": "latency"},
    ),
    Planted(
        "dead-for-ever",
        "core.client.jobs:JobState.clear_deaths_of",
        prepend("return"),
        "messages of an instance that lost its lease stay quarantined after it returns, and run one at a time",
        {"registered/back-with-many": "latency"},
    ),
    Planted(
        "suspects-one-by-one",
        "core.delivery.quarantine:suspect_room",
        replace_name("MAX_SUSPECTS", "1"),
        "the messages of a dead instance are redelivered only one at a time to each other instance",
        {"registered/crash-with-many": "latency"},
    ),
    Planted(
        "only-twice",
        "core.client.send_queue:SendQueue.add_suspect",
        prepend("if attempt > 2: return"),
        "a message is never redelivered after two instances have died holding it",
    ),
    Planted(
        "long-on-its-way-is-late",
        "core.client.resending:Resender._may_be_in_transit",
        prepend("return False"),
        "a message still in transit on a slow link is resent, which slows the link further",
        {"network/slow-link": "never redelivered job large"},
    ),
    Planted(
        "nobody-owns-up",
        "core.server.node:ServerNode._answer_who_has",
        prepend("return []"),
        "a message that is queued for long at an instance is sent to that instance again",
        {"pressure/long-queue": "never redelivered job main"},
    ),
    Planted(
        "stays-behind-a-long-one",
        "core.scheduling.balancer:_recall",
        prepend("return None"),
        "messages queued behind a slow one stay there while another instance is idle",
        {"registered/behind-a-long-one": "latency"},
    ),
    Planted(
        "given-back-and-run",
        "core.server.rejections:Rejections.recall",
        prepend(
            "held = [taken for _, taken in self._in_flight.batches() if taken.header.flow == recall.flow]\n"
            "return [out for one in held for out in self.return_to_sender(one, one.batch.sequences, Status.BUSY, 0)]"
        ),
        "an instance runs messages that it has given back, so they run twice",
        {"load/recall": "at-most-once"},
    ),
    Planted(
        "finds-the-next-server-late",
        "core.server.forwarder:Forwarder.prefetch_servers",
        prepend("return []"),
        "an instance looks up the next server only when it has a result, when the registry may be down",
        {"real/no-registry": "goodput"},
    ),
    Planted(
        "once-waits-for-ever",
        "core.client.resending:Resender._is_lost",
        replace_name("LOST_AFTER_NS", "6 * {}"),
        "the caller learns too late that the outcome of a message is unknown",
        {"network/lost-once": "drained"},
    ),
    Planted(
        "lost-wake-up",
        "core.client.node:ClientNode._on_instance_up",
        replace_name("start_ready_jobs", "[]"),
        "a job that is waiting for its servers is not woken when they register",
        {"registered/late-start": "exactly-once"},
    ),
    Planted(
        "definite-failure-retried",
        "core.client.answers:new_outcomes",
        prepend(
            "batch.statuses = [Status.BUSY if one == Status.FAILED else one for one in batch.statuses or ()] or None"
        ),
        "a message that user code has failed permanently is retried forever",
        {"ends/torn": "drained"},
    ),
    Planted(
        "once-is-not-looked-up",
        "core.client.opening:JobStarter.apply_at_most_once",
        remove_statements("make_at_most_once"),
        "lost messages are resent to a function that must never run twice",
        {"functions/once": "never redelivered job main"},
    ),
    # -- deduplication -------------------------------------------------------------------------------------------------
    Planted(
        "no-dedup-at-the-client",
        "core.client.answers:new_outcomes",
        prepend("return batch.sequences, batch.payloads, batch.statuses"),
        "a duplicate response is treated as a new one",
        {"ends/cancel": "KeyError", "registered/worker-frozen": "KeyError"},
    ),
    Planted(
        "no-dedup-of-parts",
        "core.client.answers:completed_split_messages",
        disable_condition("open_messages"),
        "a late part of a completed message is accepted and completes it again",
        {"flow/fan-out": "KeyError"},
    ),
    Planted(
        "no-dedup-at-the-server",
        "core.delivery.dedup:DedupTable.mark_running",
        disable_condition("floor", "_outcomes_with"),
        "a message that arrives twice is run twice",
        {"network/doubled-and-reordered": "at-most-once"},
    ),
    Planted(
        "answer-not-repeated",
        "core.server.admission:Admission._accept",
        remove_statements("answer_duplicates"),
        "a message whose response was lost is recognized as a duplicate but not answered again",
        {"registered/answer-lost": "exactly-once"},
    ),
    Planted(
        "watermark-off-by-one",
        "core.client.jobs:JobState.watermark",
        replace_result("{} + 1"),
        "the first incomplete message counts as complete, so servers drop it as stale",
        {"network/one-way-cut": "exactly-once", "partition": "exactly-once"},
    ),
    Planted(
        "refused-without-a-stage",
        "core.server.rejections:Rejections.send_rejection",
        disable_condition("stage"),
        "a rejection by a later stage is attributed to the first stage",
        {"pressure/full-sink": "at-most-once"},
    ),
    Planted(
        "refused-without-an-attempt",
        "core.server.results:ResultSender.forward",
        replace_name("attempts", "None"),
        "a rejection by a later stage does not say which attempt it refers to",
        {"pressure/full-sink": "drained"},
    ),
    Planted(
        "headers-kept",
        "core.server.results:ResultSender.forget",
        remove_statements("_headers"),
        "a server leaks memory for every finished job",
        {"network/resets": "no-orphans"},
    ),
    # -- flow control --------------------------------------------------------------------------------------------------
    Planted(
        "window-leak",
        "core.client.lifecycle:JobLifecycle.on_consumed",
        replace_name("outcomes", "event.delivered"),
        "a failed message never releases its slot in the window",
        {"poison/first-stage": "no-orphans"},
    ),
    Planted(
        "window-ends-at-the-answer",
        "core.client.reduction_pipeline:ReductionPipeline.outstanding",
        replace_name("unconsumed", "0"),
        "results that a slow caller has not consumed do not count against the window, so memory grows",
        {"pressure/slow-sink": "bounded"},
    ),
    Planted(
        "large-before-small",
        "core.client.load_balancer:LoadBalancer._send_to_free_instances",
        replace_name("IN_TRANSIT_BYTES", "1 << 60"),
        "on a slow link, small messages wait until all earlier large ones have been sent",
        {"network/slow-link": "latency"},
    ),
    Planted(
        "nobody-next-in-line",
        "core.client.load_balancer:LoadBalancer.serve_job_queues",
        prepend("return []"),
        "a job that was waiting for capacity at an instance is not woken when there is some",
        {"pressure/many-jobs": "exactly-once"},
    ),
    # -- frames and payloads -------------------------------------------------------------------------------------------
    Planted(
        "large-frames-in-one-part",
        "wire.fragments:Fragmenter.cut",
        prepend("return [payload]"),
        "a connection times out while one large, unfragmented payload is in transit",
        {"network/slow-link": "drained"},
    ),
    Planted(
        "parts-stay-large",
        "wire.fragments:Fragmenter.cut",
        disable_condition("FAST_NS"),
        "fragments stay large after a link slows down, so the connection times out repeatedly",
        {"network/slowing-link": "exactly-once"},
    ),
    Planted(
        "slow-to-read-is-gone",
        "core.server.replies:Replies.on_bounced",
        disable_condition("reason"),
        "a caller that reads slowly is treated as gone, so its messages are dropped and resent",
        {"network/slow-caller": "never redelivered job large"},
    ),
    Planted(
        "frames-not-gathered",
        "runtime.driver:Driver._send",
        replace_name("MAX_ITEMS", "1"),
        "each batch is sent in its own frame",
    ),
    Planted(
        "unknown-fields-dropped",
        "payloads.codecs:_protobuf",
        replace_name("FromString", "(message := {}).DiscardUnknownFields() or message"),
        "a stage running an older version drops the fields that it does not know",
        {"restart/schemas": "results"},
    ),
)
