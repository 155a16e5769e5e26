"""A server instance in a `World`: a real node, with a stand-in for the runtime that calls the functions of a script."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from palm.core.delivery.parts import execution_id_of
from palm.core.delivery.quarantine import dead_instances_at_target, needs_isolation
from palm.core.effect import Abandon, Effect, Invoke, RequestStop, Withdraw
from palm.core.event import Finished, FunctionsUnavailable
from palm.core.message import Failure, Has, Header, JobId, Payload, PayloadForm, Retry, Split, Status, TaskKind
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.reduction.folding import Folding, Span, UserCode, fold_tables
from palm.core.route import stage_after
from palm.core.server.node import ServerNode
from palm.wire.control import encode_control
from palm.wire.fold import decode_parts, decode_tables, encode_partial, encode_parts, encode_table
from tests.core.nodes import instance_of
from tests.core.scripts import KINDS, RETRIES, Script, Stage, joined
from tests.core.world import MS, NS, Process, World

BACKOFF_NS, DAWDLE_NS = 60 * MS, 6 * NS
"""A function that dawdles outlasts the client's first timeout, and the deadline for parts."""


@dataclass(eq=False)
class Call:
    """One try of a function for one payload."""

    server: ScriptedServer
    stage: Stage
    invoke: Invoke
    item: int
    payload: bytes
    tries: int
    not_before: int = 0
    started_at: int = 0
    ends_at: int = 0
    is_abandoned: bool = False

    @property
    def header(self) -> Header:
        return self.invoke.batch.header

    @property
    def is_suspect(self) -> bool:
        return needs_isolation(dead_instances_at_target(self.header, self.invoke.batch.deaths))


def concatenate(one: bytes, other: bytes) -> bytes:
    return one + b"+" + other


def key_of(payload: bytes) -> bytes:
    return b"%d" % (sum(payload) % 3)


class ScriptedServer(Process):
    def __init__(self, world: World, script: Script, name: str, limit: int, on_start: Callable[[Call], None]) -> None:
        self.script, self.name, self.on_start = script, name, on_start
        self.stages = {stage.function: stage for stage in script.stages() if stage.server == name}
        self.slots = 1 if name == "order" else 0 if name == "scatter" and script.policy.part_deadline else 2
        """How many calls run at once, or 0 for all. Parts with a deadline must not wait behind those that dawdle."""
        self.queue: list[Call] = []
        self.running: list[Call] = []
        self.asked_to_stop: set[tuple[JobId, int]] = set()
        self.handled = self.failed = 0
        self.is_able = True

        functions, is_sink = tuple(self.stages), KINDS[name] == "SinkServer"
        slots = (self.slots,) * len(functions)
        record = instance_of(name, len(world.processes), functions=functions, kind=KINDS[name], slots=slots)
        options = {"peer": record.peer, "server": name, "functions": functions, "max_in_flight": limit}
        options |= {"now": world.now, "slots": dict.fromkeys(functions, self.slots)}
        if name == "reduce":
            node = ButterflyNode(**options, pack=encode_parts)
            record = replace(record, role="worker", every=script.every)
        elif name in ("parallel", "scatter"):
            node = ButterflyNode(**options, concurrent=True, scatter=script.policy if name == "scatter" else None)
            record = replace(record, role="worker")
        else:
            node = ServerNode(**options, join=name if is_sink else "arrival")
            record = replace(record, join=name if is_sink else "")
        super().__init__(world, record.peer, node)
        world.register(self, record)

    def perform(self, effect: Effect) -> None:
        match effect:
            case Invoke(_, batch):
                stage = self.stages[batch.header.target.function]
                for item, payload in zip(batch.sequences, batch.payloads, strict=True):
                    is_joined = type(payload) is tuple and self.name != "reduce"
                    self.queue.append(
                        Call(self, stage, effect, item, joined(payload) if is_joined else payload, batch.tries)
                    )
                self.after(0, self.start_calls)
            case Withdraw(invoke_id, keep, if_blocked):
                is_blocked = any(call.started_at < self.world.now - 100 * MS for call in self.running)
                calls = [call for call in self.running + self.queue if call.invoke.invoke_id == invoke_id]
                self.skip(calls[keep:] if is_blocked or not if_blocked else [], Status.BUSY)
            case Abandon(job, sequences, is_over):
                calls = [call for call in self.running + self.queue if call.header.job == job]
                calls = [call for call in calls if sequences is None or int(call.item) in sequences]
                for call in calls:
                    call.is_abandoned |= is_over
                self.skip(calls, Status.CANCELLED)
            case RequestStop(job, sequences):
                self.asked_to_stop |= {(job, sequence) for sequence in sequences}

    def set_able(self, is_able: bool) -> None:
        """Act as if no child process could be started for the functions, or again could."""
        self.is_able = is_able
        self.post(FunctionsUnavailable(frozenset(() if is_able else self.stages), "" if is_able else "no child"))
        self.start_calls()

    def skip(self, calls: list[Call], status: Status) -> None:
        """Report those of the calls that are waiting as not run. One that waits for a retry here has started."""
        for call in calls:
            if call in self.queue and (not call.not_before or call.is_abandoned or status == Status.EXPIRED):
                self.queue.remove(call)
                self.after(0, self.report, call, b"", status)

    def start_calls(self) -> None:
        now = self.world.now
        self.skip([call for call in self.queue if (call.invoke.expires or now + 1) <= now], Status.EXPIRED)
        for call in sorted(self.queue, key=lambda call: not call.is_suspect):
            is_isolating = self.running and (call.is_suspect or self.running[0].is_suspect)
            if is_isolating or not self.is_able or len(self.running) >= (self.slots or 1_000):
                return
            if call.not_before <= now and call in self.queue:
                self.start(call)
            elif self.name == "order":
                return

    def start(self, call: Call) -> None:
        self.queue.remove(call)
        self.running.append(call)
        if call.is_suspect:
            self.announce_isolation(call, has_ended=False)
        if self.name == "reduce":
            self.after(5 * MS, self.fold, call)
            return
        is_hook = call.header.task in (TaskKind.SCATTER, TaskKind.GATHER)
        action = "return" if is_hook else self.script.action(call.stage, call.payload)
        run_ns = (
            DAWDLE_NS if action == "dawdle" else (1, 5, 30)[self.script.digest(call.stage, call.payload) % 7 % 3] * MS
        )
        call.started_at, call.ends_at = self.world.now, self.world.now + run_ns
        self.on_start(call)
        self.after(run_ns, self.finish, call, action)

    def announce_isolation(self, call: Call, *, has_ended: bool) -> None:
        client, incarnation, number = call.header.job
        notice = Has(incarnation, number, (int(call.item),), alone=True, ended=has_ended)
        self.world.send(self.peer, client, (encode_control(notice),))

    def finish(self, call: Call, action: str) -> None:
        self.running.remove(call)
        if call.is_suspect:
            self.announce_isolation(call, has_ended=True)
        tries, task = call.tries + 1, call.header.task
        if action in ("recover", "keep raising") and tries <= RETRIES and not call.is_abandoned:
            self.retry(call)
        elif action in ("raise", "keep raising") or (action == "recover" and tries <= RETRIES):
            failure = Failure("HANDLER_RAISED", "ValueError", call.payload.decode(), "", self.name, call.stage.function)
            self.report(call, failure, Status.FAILED)
        elif task == TaskKind.GATHER:
            self.report(call, call.payload, Status.OK)
        elif task == TaskKind.SCATTER:
            self.report_split(call, call.header.stage, self.script.scatter(call.stage, call.payload))
        elif len(results := self.script.results(call.stage, call.payload)) > 1:
            self.report_split(call, stage_after(call.header.route, call.header.stage), results)
        else:
            self.report(call, b"".join(results), Status.OK if results else Status.EMPTY)
        self.start_calls()

    def retry(self, call: Call) -> None:
        if call.invoke.returnable:
            self.report(call, Retry(call.tries + 1, BACKOFF_NS), Status.BUSY)
        else:
            self.queue.insert(0, replace(call, tries=call.tries + 1, not_before=self.world.now + BACKOFF_NS))
            self.after(BACKOFF_NS, self.start_calls)

    def report_split(self, call: Call, stage: int, results: list[bytes]) -> None:
        fork = execution_id_of(self.peer, call.invoke.invoke_id)
        self.report(call, Split(fork, (stage,) * len(results), tuple(results)), Status.MANY)

    def report(self, call: Call, payload: Payload, status: Status) -> None:
        self.handled += status not in (Status.BUSY, Status.CANCELLED, Status.EXPIRED)
        self.failed += status == Status.FAILED
        self.post(Finished(call.invoke.invoke_id, [call.item], [payload], [status] if status else None))

    def fold(self, first: Call) -> None:
        """Reduce the payload of this call, together with all of its job's that have arrived since."""
        self.running.remove(first)
        if first.header.form == PayloadForm.TABLES:
            table = encode_table(fold_tables(decode_tables(first.payload), concatenate, print))
            self.report(replace(first, item=Span(first.item, 1)), table, Status.FOLDED)
            self.start_calls()
            return
        calls = {call.item: call for call in self.queue + [first] if call.header.job == first.header.job}
        self.queue = [call for call in self.queue if call not in calls.values()]
        code = UserCode(concatenate, key_of, None, bytes, bytes, 1 << 20)
        folding = Folding(code, every=self.script.every, limit_bytes=1 << 20)
        for item, call in sorted(calls.items()):
            is_packed = call.header.form == PayloadForm.PARTS
            folding.add(item, decode_parts(call.payload) if is_packed else [call.payload])
        for partial in folding.partials:
            self.report(replace(calls[partial.first], item=partial.span), encode_partial(partial), Status.FOLDED)
            for item in partial.span.sequences[1:]:
                self.report(calls[item], b"", Status.ABSORBED)
        self.start_calls()
