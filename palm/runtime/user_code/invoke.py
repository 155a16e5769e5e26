"""Runs user code: from an `Invoke` effect to `Finished` events, whatever the user's function does.

An exception is an outcome here, and so is a result that is not bytes. The host's executor decides where the code runs;
this file does not know.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from palm.core.effect import Invoke
from palm.core.event import Finished, Yielded
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.message import Batch, Failure, Header, JobId, Payload, Peer, Retry, Split, Status, TaskKind, column
from palm.core.route import Stage
from palm.errors import BadRequest
from palm.observe.log_ring import RING, LogRing
from palm.ports.child import ChildConfig, StartChild
from palm.ports.host import Host
from palm.runtime.children.fold import FoldInChildren
from palm.runtime.children.pool import Children
from palm.runtime.children.queue import ChildQueue
from palm.runtime.user_code.early_results import EarlyResults
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.fold import FoldCall, Reducing, RunningFold
from palm.runtime.user_code.function_queue import FunctionQueue
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.functions import Function, called
from palm.runtime.user_code.hooks import Hook, run_hook
from palm.runtime.user_code.options import options_of
from palm.runtime.user_code.outcomes import Lost, Outcomes
from palm.runtime.user_code.results import MAX_RESULTS_BYTES, RefusedResult
from palm.runtime.user_code.runner import Invocation, OwnInvocation
from palm.runtime.user_code.short_functions import is_short

CANCEL_DELAY_NS = 1_000_000
"""A coroutine that works on a part is cancelled this long (ns) after its time is up."""

CHILD_EXIT_TIMEOUT_NS = 10_000_000_000
"""How long child processes may take to end (ns), with their `on_stop`."""

_PLAIN = {bytes}
_STATUS_OF = {bytes: Status.OK, Failure: Status.FAILED, Split: Status.MANY, Retry: Status.BUSY}


class Invoker:
    def __init__(
        self,
        host: Host,
        *,
        server: str,
        peer: Peer,
        functions: Mapping[str, Function],
        post: Callable[[Finished | Yielded], None],
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
        begins: Callable[[Header, int, int], None] | None = None,
        consume: bool = False,
        in_order: bool = False,
        results_bytes: int = MAX_RESULTS_BYTES,
        reducing: Reducing | None = None,
        hooks: Mapping[str, Function] | None = None,
        built_in: Mapping[str, Callable[[bytes], bytes]] | None = None,
        ring: LogRing | None = None,
        start_child: StartChild | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """`start_child` starts a child process for functions with `process=True`. Without it, such functions are
        refused."""
        self.ring = ring
        self._built_in = built_in or {}
        self.begins = begins
        self.consume = consume
        self._reducing = reducing
        self._host = host
        self._functions = {**functions, **(hooks or {})}
        options_by_name = {name: options_of(function) for name, function in self._functions.items()}
        if reducing is not None and reducing.key is not None and any(one.process for one in options_by_name.values()):
            options_by_name["key"] = replace(options_by_name["key"], process=True)
        apart = tuple(name for name, options in options_by_name.items() if options.process)
        # What is folded apart is not called once for each message.
        watched = begins if reducing is None else None
        duty = ChildConfig(
            server, peer, apart, consume, max_payload_bytes, results_bytes, is_watched=watched is not None
        )
        self.outcomes = Outcomes(duty, self._functions, host.now)
        preview = self.outcomes.preview = partial(EarlyResults, host, post)
        self.children: Children | None = None
        """None if all functions run in this process."""
        if apart:
            if start_child is None:
                raise BadRequest(f"function {apart[0]!r} has process=True, and nothing here starts one: `palm run` it")
            self.children = Children(host, start_child, duty, ring, warn, watched, preview)
        self._in_order = in_order
        self._async = {
            name
            for name, function in self._functions.items()
            if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        }
        """Functions that are coroutines or asynchronous generators."""
        self._post = post
        self.max_payload_bytes = max_payload_bytes
        self._executor = host.executor(server)
        self._open: dict[JobId, dict[_Call | Invocation | RunningFold, None]] = {}
        """By job: its invocations that have not ended."""
        self._ended: dict[_Call | Invocation, list[tuple[Sequence[int], Sequence[Any]]]] = {}
        """By invocation: places and outcomes of messages that have ended since the node was told last."""
        self._queues: dict[str, FunctionQueue | ChildQueue] = {}
        """By function, for those that have options."""
        self._timed_until = 0
        self.stats_of = {name: FunctionStats() for name in self._functions}
        """By function. Each function has an entry."""
        for name, function in self._functions.items():
            if name not in self._async and not is_short(function):
                self._executor.waits(name)
            options = options_by_name[name]
            if in_order and name in self._async:
                # Coroutines run beside each other, and end in any order.
                options = replace(options, concurrency=1)
            if options.process and self.children is not None:
                self._queues[name] = ChildQueue(self, host, self.children, name, options)
            elif not options.are_plain:
                awaits = name in self._async
                self._queues[name] = FunctionQueue(self, host, self._executor, name, options, awaits=awaits)

    def abandon(self, job: JobId, sequences: Collection[int] | None = None, *, is_over: bool = True) -> None:
        """Do not run messages of this job that have not begun: those in `sequences`, or all. They end at once, whatever
        runs before them. Later invocations for the job run again, as its client has come back. `is_over`: nobody waits
        for those that have begun, either, and their functions may know."""
        queues: dict[str, FunctionQueue | ChildQueue] = {}
        for call in self._open.get(job, ()):
            items = call.effect.batch.sequences
            places: Collection[int] = range(len(items))
            if sequences is not None:
                places = {i for i, item in enumerate(items) if int(item) in sequences}
            call.abandoned = {*places, *call.abandoned} if call.abandoned else places
            if is_over and not isinstance(call, RunningFold):
                call.unwanted = {*places, *call.unwanted} if call.unwanted else places
            if isinstance(call, _Call | FoldInChildren):
                call.withdraw()
            elif isinstance(call, Invocation):
                name = called(call.effect.batch.header)
                queues[name] = self._queues[name]
        for queue in queues.values():
            queue.withdraw()

    def withdraw(self, job: JobId, ticket: int) -> None:
        """Report the messages of this ticket that have not begun as cancelled. Those that have begun are unaffected."""
        for call in [call for call in self._open.get(job, ()) if call.effect.ticket == ticket]:
            if isinstance(call, _Call):
                call.abandoned = range(len(call.effect.batch))
                call.withdraw()
            elif type(call) is Invocation:
                self._queues[called(call.effect.batch.header)].give_back(call)

    def may_refuse(self, invocation: Invocation) -> bool:
        """Whether another instance can have messages that were taken here and have not begun. Not so in an ordered
        sink, as they have had their turn. What a worker has is taken back by its leader."""
        effect = invocation.effect
        is_of_leader = effect.batch.header.leg and effect.ticket >= 0
        return not (self._in_order or is_of_leader or isinstance(invocation, OwnInvocation))

    def able(self) -> None:
        """Child processes start again."""
        for queue in self._queues.values():
            queue.pump()

    async def aclose(self, timeout_s: float) -> bool:
        if self.children is not None:
            await self.children.aclose(CHILD_EXIT_TIMEOUT_NS)
        return await self._executor.aclose(timeout_s)

    def invoke(self, effect: Invoke) -> None:
        batch = effect.batch
        job = batch.header.job
        name = called(batch.header)
        if name in self._built_in:
            self._answer(name, effect)
            return
        self.stats_of[name].in_flight += len(batch)
        if self._reducing is not None and name in self._queues:
            apart = FoldInChildren(self, name, effect, self._reducing)
            self._open.setdefault(job, {})[apart] = None
            apart.start()
            return
        if self._reducing is not None:
            fold = FoldCall(self, name, effect, self._reducing)
            self._open.setdefault(job, {})[fold] = None
            self._executor.execute(name, fold.run, fold.order, fold.done)
            return
        queue = self._queues.get(name)
        if queue is not None:
            invocation = Invocation(effect, self.outcomes.outlets(effect), self._host.now())
            self._open.setdefault(job, {})[invocation] = None
            queue.take(invocation)
            return
        call = _Call(self, name, effect)
        self._open.setdefault(job, {})[call] = None
        if name in self._async:
            self._executor.execute_async(call.run_async, range(len(batch)), call.done_one, self.within(effect))
        else:
            run_all = call.runner()
            self._executor.execute(name, lambda index: run_all((index,))[0], range(len(batch)), call.done, run_all)

    def _answer(self, name: str, effect: Invoke) -> None:
        """Run a built-in function here and now: it is quick, and never waits."""
        outcomes: list[Any] = []
        attempts = effect.batch.attempts or [1] * len(effect.batch)
        for payload, attempt in zip(effect.batch.payloads, attempts, strict=True):
            try:
                assert isinstance(payload, bytes), "failures never get here"
                outcomes.append(self._built_in[name](payload))
            except RefusedResult as refused:
                outcomes.append(self.outcomes.raised(name, refused, attempt))
        self._post(_told(effect, effect.batch.sequences, outcomes))

    def _close(self, job: JobId, call: _Call | Invocation | RunningFold) -> None:
        calls = self._open[job]
        del calls[call]
        if not calls:
            del self._open[job]

    def call(self, hook: Hook, arguments: tuple[Any, ...], done: Callable[[str], None]) -> None:
        """Run a hook where functions run: see `palm.runtime.user_code.hooks.run_hook`."""
        run_hook(self._executor, hook, arguments, done, self.ring)

    def lead(self, on_term: Hook, term: int, done: Callable[[str], None]) -> None:
        """Run `on_term`, in the child process if the functions run there. `done` gets the error's text, or ""."""
        if "on_term" not in self._queues:
            self.call(on_term, (term,), done)
            return
        peer = self.outcomes.duty.peer
        header = Header(JobId(peer, 0, 0), (Stage(self.outcomes.duty.server, "on_term"),), 0)
        call = Invoke(0, Batch(header, 0, [0], [b"%d" % term]), None)

        def ended(outcomes: list[Any]) -> None:
            [one] = outcomes
            failure = one.evidence if isinstance(one, Lost) else one
            done(f"{failure.kind}: {failure.text}" if isinstance(failure, Failure) else "")

        self.ask("on_term", call, ended)

    def ask(self, function: str, calls: Invoke, done: Callable[[list[Any]], None]) -> OwnInvocation:
        """Run calls in child processes that the instance needs for itself. `done` gets their outcomes, once all have
        ended."""
        own = OwnInvocation(calls, self.outcomes.outlets(calls), self._host.now(), done)
        self._queues[function].take(own)
        return own

    def state(self) -> Mapping[str, int]:
        return self._executor.state()

    def stats(self) -> dict[str, dict[str, object]]:
        """By function."""
        stats = {name: one.as_dict() for name, one in self.stats_of.items()}
        for name, queue in self._queues.items():
            stats[name] |= {"retried": self.stats_of[name].retried, "late": queue.late}
        return stats

    # -- used by calls ------------------------------------------------------------------------------------------------

    def now(self) -> int:
        return self._host.now()

    def within(self, effect: Invoke) -> int | None:
        """How long a coroutine may run (ns). None: without a limit. Only parts have one, as their leader goes on
        without them."""
        if effect.batch.header.task != TaskKind.PART or effect.expires is None:
            return None
        return max(0, effect.expires - self._host.now()) + CANCEL_DELAY_NS

    def record_run_time(self, call: _Call) -> None:
        """Credit the time since the executor last returned outcomes to this call's function.

        The executor runs one message at a time, so this is accurate without reading the clock for every message.
        """
        now = self._host.now()
        self.stats_of[call.name].ran += now - max(call.began, call.entered, self._timed_until)
        self._timed_until = now

    def finish(self, call: _Call, outcomes: list[Any], first: int) -> None:
        self._post(self._finished(call, call.effect.batch.sequences[first : first + len(outcomes)], outcomes))

    def finish_soon(self, call: _Call | Invocation, places: Sequence[int], outcomes: Sequence[Any]) -> None:
        """Note messages that have ended. They are reported together, as often thousands end at one moment."""
        if not self._ended:
            self._host.call_soon(self._finish_ended)
        self._ended.setdefault(call, []).append((places, outcomes))

    def _finish_ended(self) -> None:
        ended, self._ended = self._ended, {}
        finished: list[Finished] = []
        for call, parts in ended.items():
            places, outcomes = _together(parts)
            if isinstance(call, OwnInvocation):
                call.ended(places, outcomes)
                continue
            finished.append(self._finished(call, column(call.effect.batch.sequences, places), outcomes))
        if finished:
            self._post(*finished)

    def _finished(self, call: _Call | Invocation, sequences: Sequence[int], outcomes: list[Any]) -> Finished:
        call.left -= len(outcomes)
        if call.left == 0:
            self._close(call.effect.batch.header.job, call)
        finished = _told(call.effect, sequences, outcomes)
        stats, now = self.stats_of[called(call.effect.batch.header)], self._host.now()
        stats.record_ends(finished.payloads, finished.statuses, now - call.began + call.effect.queued, now)
        return finished

    def finish_all(self, call: RunningFold, sequences: list[int], payloads: list[Payload], statuses: list[int]) -> None:
        header = call.effect.batch.header
        self._close(header.job, call)
        now = self._host.now()
        took = now - call.began
        stats = self.stats_of[called(header)]
        stats.ran += took * len(sequences)  # a fold does not time its messages separately
        stats.record_ends(payloads, statuses, took + call.effect.queued, now)
        self._post(Finished(call.effect.ticket, sequences, payloads, statuses))  # which are encoded in place


class _Call:
    """One `Invoke` at work, of a function without options. Items are indices into its batch."""

    __slots__ = (
        "invoker",
        "name",
        "effect",
        "function",
        "began",
        "entered",
        "first",
        "left",
        "abandoned",
        "unwanted",
        "withdrawn",
        "_payloads",
        "_work",
    )

    def __init__(self, invoker: Invoker, name: str, effect: Invoke) -> None:
        self.invoker = invoker
        self.name = name
        self.effect = effect
        self.function = invoker.outcomes.function(name)
        self.began = invoker.now()
        self.entered = 0
        """When the first item began to run."""
        self.first = 0
        """The first item that was not reported yet."""
        self.left = len(effect.batch)
        """Number of items that have not ended."""
        self.abandoned: Collection[int] = ()
        """Items whose job was cancelled or given up. They need not run."""
        self.unwanted: Collection[int] = ()
        """Items whose result nobody waits for, also if they have begun."""
        self.withdrawn: Collection[int] = ()
        """Those of them that were reported before their turn came."""
        self._payloads = effect.batch.payloads
        self._work: Work | None = None
        """Its `index` is the last item that has begun. None for coroutines, which all begin at once."""

    def attempt(self, index: int) -> int:
        attempts = self.effect.batch.attempts
        return 1 if attempts is None else attempts[index]

    def skips(self, index: int) -> Status | None:
        """Return the status of an item that need not run any more, or None."""
        if index in self.abandoned:
            return Status.CANCELLED
        return Status.EXPIRED if self.invoker.outcomes.has_passed(self.effect.expires) else None

    def note(self, index: int) -> None:
        assert self.invoker.begins is not None
        batch = self.effect.batch
        self.invoker.begins(batch.header, batch.sequences[index], self.attempt(index))

    def runner(self) -> Callable[[Sequence[int]], list[object]]:
        """Return the function that runs items, one after the other. Its closure holds what is the same for all of them,
        and one loop serves all that come together: that halves the time of a quick function."""
        invoker, effect, function, payloads = self.invoker, self.effect, self.function, self._payloads
        work, current = Work(effect.batch, effect.expires, invoker.now, -1, invocation=self), CURRENT.get
        self._work = work
        expires, is_watched = effect.expires is not None, invoker.begins is not None
        most = invoker.max_payload_bytes if invoker.outcomes.are_plain(effect.batch.header) else -1
        """Bytes of a result that is the outcome as it is."""

        def run_all(indices: Sequence[int]) -> list[object]:
            if current() is not work:
                self.entered = self.entered or invoker.now()
                CURRENT.set(work)
                RING.set(invoker.ring)
            outcomes: list[object] = []
            for index in indices:
                outcome: object
                work.index = index  # first: what `withdraw` takes for waiting is then skipped here
                if (expires or self.abandoned) and (outcome := self.skips(index)) is not None:
                    outcomes.append(outcome)
                    continue
                if is_watched:
                    self.note(index)
                try:
                    outcome = function(payloads[index])  # type: ignore[arg-type]  # failures never get here
                    if type(outcome) is not bytes or len(outcome) > most:
                        outlets = invoker.outcomes.outlets(effect)
                        outcome = invoker.outcomes.judged(effect, outlets.collect(outcome), outlets)
                except KeyboardInterrupt:  # the process's, not the message's
                    raise
                except (
                    BaseException
                ) as error:  # whatever user code raises is the message's outcome: CancelledError, SystemExit
                    outcome = invoker.outcomes.raised(self.name, error, self.attempt(index))
                outcomes.append(outcome)
            return outcomes

        return run_all

    async def run_async(self, index: int) -> object:
        invoker = self.invoker
        skip = self.skips(index)
        if skip is not None:
            return skip
        if invoker.begins is not None:
            self.note(index)
        begin = invoker.now()
        CURRENT.set(Work(self.effect.batch, self.effect.expires, invoker.now, index, awaits=True, invocation=self))
        RING.set(invoker.ring)
        try:
            answer: Any = self.function(self._payloads[index])  # type: ignore[arg-type]  # as above
            outlets = invoker.outcomes.outlets(self.effect)
            if isinstance(answer, AsyncIterator):
                return invoker.outcomes.judged(self.effect, await outlets.collect_async(answer), outlets)
            return invoker.outcomes.judged(self.effect, outlets.collect(await answer), outlets)
        except KeyboardInterrupt:  # the process's, not the message's
            raise
        except BaseException as error:  # whatever user code raises is the message's outcome: CancelledError, SystemExit
            if invoker.outcomes.has_gone_on(self.effect):
                return Status.EXPIRED  # cancelled, most likely; and nobody waits for what it raised
            return invoker.outcomes.raised(self.name, error, self.attempt(index))
        finally:
            invoker.stats_of[self.name].ran += invoker.now() - begin

    def withdraw(self) -> None:
        """Report abandoned items that have not begun."""
        if self._work is None:
            return
        waiting = range(self._work.index + 1, len(self.effect.batch))
        places = [place for place in waiting if place in self.abandoned and place not in self.withdrawn]
        if places:
            self.withdrawn = {*self.withdrawn, *places}
            self.invoker.finish_soon(self, places, [Status.CANCELLED] * len(places))

    def done(self, outcomes: list[Any]) -> None:
        self.invoker.record_run_time(self)
        first = self.first
        self.first += len(outcomes)
        if not self.withdrawn:
            self.invoker.finish(self, outcomes, first)
            return
        ended = {place: one for place, one in enumerate(outcomes, first) if place not in self.withdrawn}
        if ended:
            self.invoker.finish_soon(self, [*ended], [*ended.values()])

    def done_one(self, index: int, outcome: Any) -> None:
        self.invoker.finish_soon(self, (index,), (outcome,))


def _together(parts: list[tuple[Sequence[int], Sequence[Any]]]) -> tuple[Sequence[int], list[Any]]:
    """One column of places, and one of outcomes. Most come at once: a range of places is still one."""
    if len(parts) == 1:
        return parts[0][0], list(parts[0][1])
    return [place for some, _ in parts for place in some], [outcome for _, some in parts for outcome in some]


def _told(effect: Invoke, sequences: Sequence[int], outcomes: list[Any]) -> Finished:
    """The event that reports these outcomes to the node."""
    payloads: list[Payload] = outcomes
    statuses: list[int] | None = None
    if set(map(type, outcomes)) != _PLAIN:
        payloads, statuses = [], []
        for outcome in outcomes:
            if type(outcome) is Lost:
                payloads.append(outcome.evidence)
                statuses.append(outcome.status)
                continue
            status = _STATUS_OF.get(type(outcome))
            payloads.append(b"" if status is None else outcome)
            statuses.append(outcome if status is None else status)
    return Finished(effect.ticket, sequences, payloads, statuses)
