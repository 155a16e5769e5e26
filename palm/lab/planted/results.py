"""Messages with many results or with none, and how messages and servers end."""

from __future__ import annotations

from palm.lab.mutation import first, instead, never, result, without
from palm.lab.planted.bug import Planted

BUGS = (
    # -- messages that kill --------------------------------------------------------------------------------------------
    Planted(
        "poison-for-ever",
        "core.delivery.lost_messages:is_poison",
        first("return False"),
        "a message that kills its worker is given to the next one, for ever",
        {
            "poison/first-stage": "drained",
            "butterfly/poison": "drained",
            "poison/child": "drained",
            "poison/later-butterfly": "drained",
        },
    ),
    Planted(
        "poison-of-a-later-stage",
        "core.server.losses:Losses.gone",
        first("return []"),
        "nobody is told what an instance of a later stage had when it died",
        {"poison/later-stage": "drained"},
    ),
    # -- many results for one message, sinks and reductions ------------------------------------------------------------
    Planted(
        "shares-rounded",
        "core.delivery.parts:Gathering.add",
        instead("parts", "{} - 1"),
        "a message counts as complete while a part of it is missing",
        {"flow/fan-out": "results"},
    ),
    Planted(
        "executions-mixed",
        "core.delivery.parts:Gathering.add",
        instead("fork", "0"),
        "parts that two executions made of one message are joined",
    ),
    Planted(
        "filtered-without-a-word",
        "runtime.user_code.outcomes:Outcomes.judged",
        first("if outcome is Status.EMPTY: return Status.CANCELLED"),
        "nobody is told that nothing comes of a message",
        {"flow/filter": "exactly-once"},
    ),
    Planted(
        "nothing-is-no-result",
        "runtime.user_code.results:ResultRouter.collect",
        instead("EMPTY", "Status.CANCELLED"),
        "nobody is told that a function gave nothing",
    ),
    Planted(
        "torn-results",
        "runtime.user_code.results:ResultRouter.collect",
        first(
            "def until_it_raises(results):\n"
            "    try:\n"
            "        yield from results\n"
            "    except ValueError:\n"
            "        pass\n"
            "if isinstance(result, Iterator):\n"
            "    result = until_it_raises(result)"
        ),
        "what a generator gave before it raised goes on, as if it were all",
        {"ends/torn": "results"},
    ),
    Planted(
        "begun-anew-for-the-caller",
        "client.given_results:GivenResults.next",
        first("early = early._replace(first=len(self._given))"),
        "a caller gets again what another instance makes again",
        {"calls/stream": "exactly-once"},
    ),
    Planted(
        "early-results-at-the-end",
        "core.server.forwarder:Forwarder.tell_early",
        first("return []"),
        "the results of a message come together, when its function has ended",
        {"calls/stream": "exactly-once"},
    ),
    Planted(
        "sink-meets-anywhere",
        "core.server.forwarder:Forwarder._to_sink",
        instead("sink_instance_for", "max(links.values(), key=lambda link: link.heard_at, default=None)"),
        "parts that belong together go to different instances of a sink, each of which waits for the rest",
        {"flow/zip": "exactly-once"},
    ),
    Planted(
        "order-lost-in-quarantine",
        "core.delivery.quarantine:Quarantine.add",
        instead("heappush", "self._waiting.insert(0, sequence)"),
        "messages that an instance died with are tried in any order",
        {"flow/ordered-sink-dies": "exactly-once"},
    ),
    Planted(
        "kept-by-who-goes",
        "core.server.node:ServerNode.handle",
        without("_hand_back"),
        "a sink that drains keeps what waits there for its turn",
        {"flow/ordered-sink-drains": "exactly-once"},
    ),
    Planted(
        "job-stays-at-the-old-sink",
        "core.server.siblings:Siblings.job_moved_elsewhere",
        first("return False"),
        "a sink keeps a job that meets at a new instance from now on",
        {"flow/ordered-sink-moves": "latency"},
    ),
    Planted(
        "last-waits-for-ever",
        "core.server.node:ServerNode._heard",
        instead("_go_on", "[]"),
        "a sink that joins in order does not see that what it waits for has ended",
        {"flow/last-in-order": "exactly-once"},
    ),
    Planted(
        "overlapping-partials",
        "core.client.reduction_pipeline:ReductionPipeline._take_table",
        never("count"),
        "a partial result is taken although some of its messages are in another one",
        {"reduce/ran-twice": "results"},
    ),
    Planted(
        "folded-while-busy",
        "core.client.reduction:Reduction.finished",
        never("is_busy"),
        "a group ends while a part of it is being folded",
        {"reduce/two-rounds": "results"},
    ),
    # -- ends ----------------------------------------------------------------------------------------------------------
    Planted(
        "drained-at-once",
        "runtime.server_instance:ServerInstance.drain",
        first("self.driver.post(DrainAsked()); return True"),
        "a server that is told to go drops what it has taken",
        {"restart/rolling": "never redelivered job text"},
    ),
    Planted(
        "expired-and-run",
        "runtime.user_code.outcomes:Outcomes.has_passed",
        first("return False"),
        "user code runs messages whose deadline has passed",
    ),
    Planted(
        "works-for-who-is-away",
        "core.peers.presence:Presence.leave",
        instead("departed", "[]"),
        "a server works on for a client that is away, and others wait",
        {"ends/client-away": "latency"},
    ),
    Planted(
        "given-up-and-run",
        "core.server.node:ServerNode._given_up",
        first("return []"),
        "calls that nobody waits for run all the same",
    ),
    Planted(
        "cancelled-and-run",
        "core.server.node:ServerNode._forget",
        result("[]"),
        "the messages of a job that is over run all the same",
    ),
    Planted(
        "no-second-try",
        "runtime.user_code.retries:Retries.later",
        without("call_at"),
        "a function that may be tried again is not",
        {"functions/retries": "exactly-once"},
    ),
)
