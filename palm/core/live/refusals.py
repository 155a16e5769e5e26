"""The reasons why a message may not start a live generator. Clients and instances give the same ones."""

from __future__ import annotations

from palm.core.message import Failure, Header, Peer
from palm.core.release import old_peer_refusal
from palm.core.route import Stage


def refusal_text(stage: Stage, *, stages: int, is_stream: bool) -> str:
    """Return why the live function `stage` refuses a message on a route with this number of `stages`."""
    if stages > 1:
        return (
            f"{stage} has live=True, so it must be the only stage of its route: read it with `stream`, and call the "
            "other stages from the reader or from the generator"
        )
    if is_stream:
        return f"{stage} has live=True, which this client cannot read: {old_peer_refusal('it or its gateway')}"
    return f"{stage} has live=True, so it cannot run as a call, a job or a task: read it with `stream`"


def refusal_of(header: Header, instance: Peer) -> Failure:
    """Return the failure of a message that is for a live function, but is not a live stream."""
    stage = header.target
    text = refusal_text(stage, stages=len(header.route), is_stream=header.early)
    return Failure("BAD_REQUEST", "BadRequest", text, server=stage.server, function=stage.function, instance=instance)
