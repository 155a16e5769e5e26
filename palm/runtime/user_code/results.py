"""Validates the results that a function returns or yields, and routes each to its next stage."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from typing import Any, Protocol

from palm.core.delivery.parts import MAX_PARTS
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Split, Status
from palm.core.route import Branch
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.wire.numpy_payloads import holds_array

MAX_RESULTS_BYTES = 256 * 1024 * 1024
"""The limit on the total size of one message's results, which are held in memory until the function ends."""


class RefusedResult(Exception):
    """A function produced an invalid result.

    `reason` and `kind` are copied to the `Failure` that the caller receives. The error message is formed by appending
    `text` to the function's name, so `text` should start with a verb.
    """

    def __init__(self, reason: str, kind: str, text: str) -> None:
        super().__init__(text)
        self.reason = reason
        self.kind = kind


class Preview(Protocol):
    """Receives a generator's results while the generator is still running."""

    def add(self, result: bytes) -> None: ...

    def end(self) -> None: ...


class ResultRouter:
    """Routes the results of one function at one stage of a route."""

    __slots__ = ("_targets", "_forks", "_branches", "_limit", "_fork", "_preview", "most_bytes")

    def __init__(
        self,
        targets: Sequence[int],
        branches: Sequence[Branch],
        limit: int,
        fork: int,
        most_bytes: int,
        *,
        preview: Callable[[], Preview] | None = None,
    ) -> None:
        """Create a router for one function's results. `limit` is the maximum size of one result, and `most_bytes` is
        the maximum total size of all results for one message.

        If `preview` is given, it is called each time a generator starts, and must return the object that receives the
        generator's streamed results.
        """
        self._targets = targets
        self._forks = bool(branches)
        """Whether the route branches after this stage."""
        self._branches = {branch.name: branch.first for branch in branches if branch.name}
        """For each named branch that follows this function in the route, the index of the branch's first stage."""
        self._limit = limit
        self._fork = fork
        self._preview = preview
        self.most_bytes = most_bytes

    def collect(self, result: object) -> bytes | Status | Split:
        """Return the outcome for a function's return value. Raises RefusedResult for an invalid result, and propagates
        any exception from a generator.

        If the return value is a generator, it is run to its end. A generator whose message is cancelled or expires is
        closed at its next `yield` instead.
        """
        if result is None:
            return Status.EMPTY
        gathered = _Gathered(self)
        if not isinstance(result, Iterator):
            gathered.add(result)
            return gathered.outcome()
        try:
            gathered.begin_stream(self._preview)
            for each in result:
                if (status := gathered.add_from_stream(each)) is not None:
                    return status
        finally:
            gathered.end_stream()
            if isinstance(result, Generator):
                result.close()
        return gathered.outcome()

    async def collect_async(self, result: AsyncIterator[object]) -> bytes | Status | Split:
        """Run an asynchronous generator to its end and return the message's outcome, as `collect` does for a
        synchronous one.
        """
        gathered = _Gathered(self)
        try:
            gathered.begin_stream(self._preview)
            async for each in result:
                if (status := gathered.add_from_stream(each)) is not None:
                    return status
        finally:
            gathered.end_stream()
            if isinstance(result, AsyncGenerator):
                await result.aclose()
        return gathered.outcome()

    def of(self, each: object) -> list[tuple[int, bytes]]:
        """Return a (stage index, payload) pair for each destination of one result. An ordinary result is sent to every
        branch of the route, and a (branch name, value) result is sent only to the named branch.
        """
        if isinstance(each, tuple) and len(each) == 2 and isinstance(each[0], str):
            return [(self._named(each[0]), self._checked(each[1]))]
        payload = self._checked(each)
        return [(target, payload) for target in self._targets]

    def whole(self, results: list[tuple[int, bytes]]) -> bytes | Status | Split:
        if not results:
            return Status.EMPTY
        if len(results) == 1 and not self._forks:
            return results[0][1]
        return Split(self._fork, tuple(results))

    def split(self, result: bytes) -> Split:
        """Wrap a single result as a `Split` with one part."""
        return Split(self._fork, ((self._targets[0], result),))

    def _named(self, name: str) -> int:
        stage = self._branches.get(name)
        if stage is None:
            known = ", ".join(map(repr, self._branches)) or "no named branches after this stage"
            raise RefusedResult("BAD_RESULT", "LookupError", f"named the output {name!r}; the route has {known}")
        return stage

    def _checked(self, payload: Any) -> bytes:
        if type(payload) is not bytes:
            hint, in_json = "", f"; for JSON, give the function the type hint -> {type(payload).__name__}"
            if isinstance(payload, str):
                hint = ": encode it, e.g. result.encode(), or give the function the type hint -> str"
            elif isinstance(payload, list | tuple) and (not payload or bytes in map(type, payload)):
                hint = (
                    ": a list or tuple of bytes has no default encoding, even with a type hint; for several results, "
                    'yield each; for one JSON array of base64 strings, give the function the option codec="json"'
                )
            elif isinstance(payload, list | tuple):
                hint = f": for several results, yield each{in_json}"
            elif isinstance(payload, dict | int | float):
                hint = in_json
            elif isinstance(payload, Awaitable):
                hint = ": await it, in an async def"
            elif holds_array(payload):
                hint = ": give the function the type hint -> numpy.ndarray"
            raise RefusedResult("BAD_RESULT", "TypeError", f"returned {type(payload).__name__}, bytes are needed{hint}")
        if len(payload) > self._limit:
            raise RefusedResult(
                "TOO_LARGE",
                "PayloadTooLarge",
                f"returned {len(payload)} bytes, over the limit of {self._limit} "
                f"(yield it in pieces, or set the class's max_payload_bytes = ..., up to {PAYLOAD_CEILING_BYTES})",
            )
        return payload


class _Gathered:
    """The results of one message so far."""

    __slots__ = ("_outlets", "_results", "_bytes", "_preview", "_work")

    def __init__(self, outlets: ResultRouter) -> None:
        self._outlets = outlets
        self._results: list[tuple[int, bytes]] = []
        """The results, as (stage, payload) pairs."""
        self._bytes = 0
        """The total size of the results collected so far, in bytes."""
        self._preview: Preview | None = None
        self._work: Work | None = None

    def begin_stream(self, make_preview: Callable[[], Preview] | None) -> None:
        work = CURRENT.get()
        if work is not None and len(work.together) <= 1:  # in a batch, the current work may be another message's
            self._work = work
        if make_preview is not None:
            self._preview = make_preview()

    def add_from_stream(self, each: object) -> Status | None:
        """Add a result that a generator has yielded, and return None. If the message has been cancelled or has expired,
        discard the result and return the message's status instead.
        """
        if self._work is not None and (status := self._work.status_if_unwanted()) is not None:
            return status
        if self._preview is not None and type(each) is bytes:  # otherwise the message is about to fail
            self._preview.add(each)
        self.add(each)
        return None

    def end_stream(self) -> None:
        if self._preview is not None:
            self._preview.end()

    def add(self, each: object) -> None:
        results = self._outlets.of(each)
        self._results += results
        self._bytes += len(results[0][1])
        if len(self._results) > MAX_PARTS:
            text = f"gave more than {MAX_PARTS} results for one message (split it in two stages)"
            raise RefusedResult("TOO_LARGE", "TooManyResults", text)
        if self._bytes > self._outlets.most_bytes:
            text = f"gave more than {self._outlets.most_bytes} bytes in all for one message (send smaller ones)"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)

    def outcome(self) -> bytes | Status | Split:
        return self._outlets.whole(self._results)
