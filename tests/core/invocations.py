"""Runs the user code that a state machine has asked for."""

from collections.abc import Callable, Sequence

from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Payload


def finished(invoke: Invoke, function: Callable[[bytes], bytes], only: Sequence[int] | None = None) -> Finished:
    """Simulate a state machine's request to call user code, and return the resulting `Finished` event.

    `function` is applied to each message of the request, or only to those whose sequence numbers are in `only`.
    """
    sequences: list[int] = []
    payloads: list[Payload] = []
    for sequence, payload in zip(invoke.batch.sequences, invoke.batch.payloads, strict=True):
        if only is None or sequence in only:
            assert isinstance(payload, bytes), "a failure is not run"
            sequences.append(sequence)
            payloads.append(function(payload))
    return Finished(invoke.invoke_id, sequences, payloads, None)
