"""How `palm run` serves a program in another language."""

from __future__ import annotations

import asyncio

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.message import Peer
from palm.ports.child import ChildConfig
from palm.runtime.user_code.declarations.functions import functions_of
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.server.answers import execute_request
from palm.server.other_languages import server_class
from palm.wire import gateway_pb2, worker_pb2
from palm.wire.worker import PREFIX_BYTES
from palm.wire.worker_messages import FunctionDescription, FunctionRequest, RequestKind, ServerDescription


def test_timeout_error_does_not_point_to_a_palm_source_file() -> None:
    """The Python function is only a proxy for the user's."""
    offers = ServerDescription(
        "RegisteredServer", "words", (FunctionDescription("count", 0, None, 0.5, False, None, None, None),)
    )
    duty = ChildConfig("words", Peer("p"), ("count",), False, MAX_PAYLOAD_BYTES, MAX_PAYLOAD_BYTES, False)
    outcomes = Outcomes(duty, functions_of(server_class(offers)(), ["count"]), lambda: 0)
    text = outcomes.timeout_failure("count", 500_000_000, 1).text
    assert "longer than its timeout of 0.5 s" in text and ".py" not in text


def test_function_gets_an_error_reply_if_palm_fails_internally(caplog):
    class Broken:
        @property
        def _palm_inside(self):
            raise RuntimeError("no client to be had")

    ask = FunctionRequest(7, RequestKind.CALL, "words.count", b"", "", None, (0, 0))
    word = worker_pb2.ToWorker.FromString(asyncio.run(execute_request(Broken(), ask))[PREFIX_BYTES:])
    error = gateway_pb2.Error.FromString(word.answer.error)
    assert (word.answer.number, error.name, error.text) == (
        7,
        "PalmError",
        "internal error in PALM: RuntimeError: no client to be had",
    )
    assert "a function's CALL request failed" in caplog.text
