"""The sending half of a job: reads the user's payloads as the client engine asks for them, and encodes them."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, AsyncIterable, Callable, Iterable, Iterator, Sequence

from palm.client.jobs.list_feed import ListFeed
from palm.client.jobs.retained_payloads import RetainedPayloads
from palm.client.payloads import ResultDecoder, encoded_payload, form_of_results
from palm.core.event import JobSpec
from palm.errors import ClientClosed, PalmError
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.tally import length_of
from palm.runtime.client.world import ClientWorld, Feed, Offer
from palm.wire.declared import StringForm

FeedFactory = Callable[[Offer, Callable[["BaseException | None"], None]], Feed]
"""A factory for the object that reads a job's payload iterable. The factory is called on the I/O thread with two
callbacks: one for payloads and one for the end of the iterable.
"""


class JobInput:
    """Passes a job's payloads from the user's iterable to the client engine. `JobInput` is the base class of
    `JobRunner`.

    The class uses no lock. When two threads can race, each sets its own flag before it reads the other thread's flag,
    so that at least one of them sees both flags set.
    """

    def __init__(
        self,
        source: Iterable[bytes] | AsyncIterable[bytes],
        spec: JobSpec,
        max_payload_bytes: int,
        decoder: ResultDecoder | None,
    ) -> None:
        self.source = source
        self.payloads = RetainedPayloads(source)
        self._length = length_of(source)
        self.spec = spec
        self.route = spec.route
        self.max_payload_bytes = max_payload_bytes
        self.message_metadata: Callable[[range], Sequence[bytes] | None] | None = None
        """An optional callback that returns the encoded metadata of individual messages, given their sequence numbers.
        The callback runs on the I/O thread, once for each group of payloads that has been read, and must not block or
        raise.
        """
        self._offered = self._offered_bytes = 0
        self._deferred_demand: list[tuple[int, int]] = []
        self._wants_outcomes = False
        self.reduces = False
        """Whether the route has a reduction. This is set before the first payload is read."""
        self.decoder = decoder
        self._form = StringForm.OTHER
        self.number: int | None = None
        self.has_ended = False
        self.error: BaseException | None = None
        """The error that made the whole job fail. Either the job was refused, or its payload iterable raised an
        exception. The error is raised after the last result.
        """
        self.engine: ClientEngine | None = None
        self._world: ClientWorld | None = None
        self._feed: Feed | None = None
        self._make_feed: FeedFactory | None = None
        self._consumer: dict[str, str] = {}  # holds one entry, so that `setdefault` decides atomically between threads
        self._source_has_ended = False
        self._source_error: PalmError | None = None

    def demand(self, count: int, until_bytes: int) -> None:
        if self.has_ended:
            return
        if self.reduces and self.engine is not None and self.number is not None:
            self.payloads.discard_below(self.engine.node.jobs[self.number].watermark)
        elif self._offered_bytes > self.spec.window_bytes and not self._consumer:
            # Until the caller starts reading, payloads are kept in case it calls `outcomes()`. Pause the source to
            # limit the memory that they use.
            self._deferred_demand.append((count, until_bytes))
            if self._consumer:  # read again after the append: see the class docstring
                self._resume_demand()
            return
        if self._feed is None:
            assert self._world is not None
            self._read_declarations()
            if self._make_feed is not None:
                self._feed = self._make_feed(self._offer, self._source_ended)
            elif self._is_source_in_memory and self.engine is not None:
                call_soon = self.engine.host.call_soon
                self._feed = ListFeed(self._encoded_payloads(), self._offer, self._source_ended, call_soon)
            else:
                self._feed = self._world.feed(self._encoded_payloads(), self._offer, self._source_ended)
        self._feed.demand(count, until_bytes)

    def _resume_demand(self) -> None:
        deferred, self._deferred_demand = self._deferred_demand, []
        if deferred:
            self.demand(sum(count for count, _ in deferred), deferred[-1][1])

    def _read_declarations(self) -> None:
        if self.engine is not None and self.number is not None:
            self.reduces = self.engine.reduces(self.number)
            self._form = self.engine.directory.declared(self.route[0]).argument
            if self.decoder is not None:
                self.decoder.source_form = form_of_results(self.engine.directory, self.route)

    def _offer(self, payloads: list[bytes], withheld: int) -> None:
        if self.engine is not None and self.number is not None:
            sequences = range(self._offered, self._offered + len(payloads))
            self._offered = sequences.stop
            if not self._consumer and self.payloads.by_sequence is not None:
                self._offered_bytes += sum(map(len, payloads))
            metadata = None if self.message_metadata is None else self.message_metadata(sequences)
            self.engine.offer(self.number, payloads, withheld=withheld, metadata=metadata)

    def _source_ended(self, error: BaseException | None) -> None:
        if self._source_has_ended:
            return
        self._source_has_ended = True
        if self.engine is not None and self.number is not None:
            if error is not None and not self.has_ended:
                self.error = error
            self.engine.source_ended(self.number)

    def fail_source(self, error: PalmError) -> None:
        """Stop reading the job's payload iterable, and report `error` as the reason."""
        self._source_error = error  # set before `_world` is read; `open` does the reverse
        if self._world is not None:
            self._world.submit(lambda: self._source_ended(error))

    def stop_source(self) -> None:
        if self._feed is not None:
            self._feed.stop()

    def _choose_consumer(self, consumer: str) -> str:
        """Set the consumer of the job's results if no consumer has been set yet. Returns the consumer that is now in
        effect.
        """
        consumer = self._consumer.setdefault("is", consumer)
        if not self._wants_outcomes:
            self.payloads.discard_all()
        if self._deferred_demand and self._world is not None:
            with suppress(ClientClosed):
                self._world.submit(self._resume_demand)
        return consumer

    @property
    def _is_source_in_memory(self) -> bool:
        """Whether the job's payloads can be read without blocking and need no encoding. This is true of a list or tuple
        that holds either bytes objects or at most one payload.

        Only the first element's type is checked.
        """
        source: Any = self.source
        return type(source) in (list, tuple) and (len(source) < 2 or type(source[0]) is bytes)

    def _encoded_payloads(self) -> Iterator[bytes]:
        """Iterate over the source, encoding each payload and checking its size."""
        limit, kept_payloads = self.max_payload_bytes, self.payloads
        assert isinstance(self.source, Iterable), "AsyncClient supplies the feed for async sources"
        for index, payload in enumerate(self.source):
            if type(payload) is not bytes or len(payload) > limit:  # fast path: skip the call to `encode`
                payload = self.encode(index, payload)
            elif (by_sequence := kept_payloads.by_sequence) is not None:
                by_sequence[index] = payload
            yield payload

    def encode(self, index: int, payload: object) -> bytes:
        """Encode the payload with index `index`. Raises TypeError or PayloadTooLarge if it cannot be sent."""
        description = f"message {index} of the job to {self.route[0]}"
        if (by_sequence := self.payloads.by_sequence) is not None:
            by_sequence[index] = payload
        return encoded_payload(payload, self.max_payload_bytes, description, self._form)
