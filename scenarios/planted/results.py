"""Planted bugs in poison messages, fan-out, sinks, reductions, draining and cancellation."""

from __future__ import annotations

from palm.lab.mutation import disable_condition, prepend, remove_statements, replace_name, replace_result
from palm.lab.planted import Planted

BUGS = (
    # -- poison messages -----------------------------------------------------------------------------------------------
    Planted(
        "poison-for-ever",
        "core.delivery.quarantine:is_poison",
        prepend("return False"),
        "a message that kills its worker is given to the next one, forever",
        {
            "poison/first-stage": "drained",
            "butterfly/poison": "drained",
            "poison/child": "drained",
            "poison/later-butterfly": "drained",
        },
    ),
    Planted(
        "poison-of-a-later-stage",
        "core.server.losses:LossReporter.on_instance_down",
        prepend("return []"),
        "the messages held by a later stage's instance are not reported when it dies",
        {"poison/later-stage": "drained"},
    ),
    # -- many results for one message, sinks and reductions ------------------------------------------------------------
    Planted(
        "shares-rounded",
        "core.delivery.parts:PartTree._add_to_group",
        replace_name("parts", "{} - 1"),
        "a message counts as complete while one of its parts is missing",
        {"flow/fan-out": "results"},
    ),
    Planted(
        "executions-mixed",
        "core.delivery.parts:PartTree._add_to_group",
        prepend("group = PartGroup(group.parent, group.stage, 0, group.parts)"),
        "parts from two different executions of one message are joined",
    ),
    Planted(
        "filtered-without-a-word",
        "core.server.results:ResultSender.forward",
        prepend("if statuses is not None and Status.EMPTY in statuses: return []"),
        "the client is not told that a message was filtered out",
        {"flow/filter": "exactly-once"},
    ),
    Planted(
        "nothing-is-no-result",
        "runtime.user_code.results.routing:ResultRouter.collect",
        replace_name("EMPTY", "Status.CANCELLED"),
        "the client is not told that a function returned no result",
    ),
    Planted(
        "torn-results",
        "runtime.user_code.results.routing:ResultRouter.collect",
        prepend(
            "def until_it_raises(results):\n"
            "    try:\n"
            "        yield from results\n"
            "    except ValueError:\n"
            "        pass\n"
            "if isinstance(result, Iterator):\n"
            "    result = until_it_raises(result)"
        ),
        "the results that a generator yielded before it raised are passed on as if they were complete",
        {"ends/torn": "results"},
    ),
    Planted(
        "begun-anew-for-the-caller",
        "messaging.jobs.streamed_results:StreamedResults.filter_partial",
        prepend("early = early._replace(first=len(self._delivered)); self._agrees_until[peer] = early.first"),
        "a caller gets duplicate results when another instance reruns a generator",
        {"calls/stream": "exactly-once"},
    ),
    Planted(
        "early-results-at-the-end",
        "core.server.replies:Replies.send_early",
        prepend("return []"),
        "a message's results are delivered only when its function has finished",
        {"calls/stream": "exactly-once"},
    ),
    Planted(
        "sink-meets-anywhere",
        "core.server.forwarder:Forwarder._windows_of",
        replace_name(
            "sink_instance_for",
            "max(self._links.for_server(server).values(), key=lambda link: link.last_received_at, default=None)",
        ),
        "parts of one message go to different instances of a sink, each of which waits for the rest",
        {"flow/zip": "exactly-once"},
    ),
    Planted(
        "order-lost-in-quarantine",
        "core.delivery.quarantine:Quarantine.add",
        replace_name("heappush", "self._waiting.insert(0, sequence)"),
        "the messages of a dead instance are retried out of order",
        {"flow/ordered-sink-dies": "exactly-once"},
    ),
    Planted(
        "kept-by-who-goes",
        "core.server.node:ServerNode.handle",
        remove_statements("reject_moved"),
        "a draining sink keeps the messages that are waiting for their turn",
        {"flow/ordered-sink-drains": "exactly-once"},
    ),
    Planted(
        "job-stays-at-the-old-sink",
        "core.server.joining:JoinBuffers.has_job_moved",
        prepend("return False"),
        "a sink keeps a job that has moved to a new instance",
        {"flow/ordered-sink-moves": "latency"},
    ),
    Planted(
        "last-waits-for-ever",
        "core.server.node:ServerNode._on_control",
        replace_name("advance_ordered", "[]"),
        "an ordered sink does not notice that the message it is waiting for has completed",
        {"flow/last-in-order": "exactly-once"},
    ),
    Planted(
        "overlapping-partials",
        "core.client.reduction_pipeline:ReductionPipeline._absorb_table",
        disable_condition("count"),
        "a partial result is accepted although it overlaps with another one",
        {"reduce/ran-twice": "results"},
    ),
    Planted(
        "folded-while-busy",
        "core.client.reduction:Reduction.pop_finished_groups",
        disable_condition("is_busy"),
        "a group is completed while a part of it is still being folded",
        {
            "reduce/two-rounds": "results",
            "reduce/reducer-restarts": "results",
            "reduce/mapper-restarts": "results",
            "chaos/map-reduce": "results",
        },
    ),
    # -- draining, deadlines and cancellation --------------------------------------------------------------------------
    Planted(
        "drained-at-once",
        "runtime.server_instance:ServerInstance.drain",
        prepend("self.driver.post(DrainRequested()); return True"),
        "a draining server drops the messages that it has accepted",
        {"restart/rolling": "never redelivered job text"},
    ),
    Planted(
        "expired-and-run",
        "core.server.admission:Admission._admit",
        replace_name("expiry_of", "None"),
        "user code runs for messages whose deadline has passed",
    ),
    Planted(
        "works-for-who-is-away",
        "core.peers.presence:Presence.abandon_departed",
        replace_name("pop_departed", "[]"),
        "a server keeps working for an unreachable client while others wait",
        {"ends/client-away": "latency"},
    ),
    Planted(
        "given-up-and-run",
        "core.server.node:ServerNode._on_cancel",
        prepend("return []"),
        "calls that their caller has abandoned still run",
    ),
    Planted(
        "cancelled-and-run",
        "core.server.node:ServerNode._forget_job",
        replace_result("[]"),
        "the messages of a cancelled job still run",
    ),
    Planted(
        "no-second-try",
        "runtime.user_code.queues.retries:Retries.decide",
        prepend("return raised.failure"),
        "a function with `retries` is not retried",
        {"functions/retries": "exactly-once"},
    ),
)
