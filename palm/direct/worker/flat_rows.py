"""Calls a flat function for the rows of a split, and keeps the fields of its flat results without encoding them.

The code for one row is generated, because a loop over its fields would take longer than the rest of the job. Take this
function:

    @dataclass
    class Sale:
        id: int
        day: date

    def copy(self, sale: Sale) -> Sale: ...

If the rows are held by column, `_LOOP_SOURCE` runs this for each:

    row = new(Payload)
    row.id = cell_0
    row.day = cell_1
    record = context.run(method, row)
    outcome = None
    if type(record) is Result:
        try:
            field_0 = record.id
            field_1 = record.day
            if (
                (type(field_0) is field_0_class and field_0.bit_length() < 64)
                and (type(field_1) is field_1_class)
            ):
                kept = (field_0, field_1,)
                outcome = FLAT
        except AttributeError:  # a field has been deleted
            pass

`Payload` and `Result` are both `Sale` here. `finish` does the same for each result of a generator. A result that fails
a check may still be valid, so it is encoded in the ordinary way, which also words any error. If the function's hint is
an iterator, `finish` makes the call too, because entering the row's context twice would cost a tenth of the loop.

The fields of a pydantic model are read from its `__dict__`, as pydantic reads them. It also writes them
in that order, so a model is encoded if `model_construct` or an assignment has left them in another.
"""

from __future__ import annotations

from contextlib import closing
from contextvars import copy_context
from functools import cached_property, partial
from math import inf
from types import GeneratorType
from typing import Any, Callable, Generator, Iterator, Protocol, Sequence

from palm.core.delivery.parts import MAX_PARTS
from palm.direct.worker.bypass import Bypass
from palm.direct.worker.flat_functions import FlatFunction
from palm.direct.worker.outcomes import FLAT, Outcome
from palm.direct.worker.ranges import Rows
from palm.named_jobs.blocks.results import encode_rows
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.codecs import is_iterator_hint
from palm.payloads.flat_types import Fields, compile_checks
from palm.payloads.pydantic.flat_models import with_model_spelling
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import with_codec
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.routing import MAX_RESULTS_BYTES
from palm.runtime.user_code.runner import Runner

MAX_YIELDED_BYTES = 1 << 20
"""The bound on a yielded result that is kept. A low one lets a row keep many without adding up their sizes."""

_LOOP_SOURCE = """
def generated(rows, work, invocation, cells, outcomes):
    set_context(work)
    ends_at = limit.slice_ends_at
    is_timed = ends_at != inf
    for index, {inputs} in rows:
        work.index = index
        {begin}
        context = copy_context()
        try:
            is_interruptible = True  # see `signal_guard`
            {row}
            is_interruptible = False
        except BaseException as error:  # as in `Runner.run_each`
            is_interruptible = False
            kept, outcome = (), context.run(error_outcome, invocation, index, work.tries, error)
        record = state = None  # they may refer to a buffer that the next call resizes
        work.returned_index = index
        cells += kept
        outcomes.append(outcome)
        if limit.is_slice_over or is_timed and now() > ends_at:
            return
"""
"""The counterpart of `Runner.run_each` for rows, which have no deadline, and are never withdrawn one by one."""

_RETURNING_ROW_SOURCE = """\
{call}
outcome = None
if type(record) is Result:
    try:
        {load}{extractions}
        if {order_check}{checks}:
            kept = ({values},)
            outcome = FLAT
    except {missing}:  # a field has been deleted
        pass
if outcome is None:
    {release}
    kept, outcome = context.run(finish, invocation, index, record)"""

_YIELDING_ROW_SOURCE = "kept, outcome = context.run(finish, invocation, index, {inputs})"

_FINISH_SOURCE = """
def generated(invocation, index, {inputs}):
    {call}
    if value is None:
        return (), ()
    if type(value) is not GeneratorType or Result is None:
        return (), result_outcome(invocation, index, encode(value))
    cells, count = [], 0
    for record in value:
        try:
            if type(record) is Result and count < max_results and not (limit.is_slice_over and is_cancelled()):
                {load}{extractions}
                if {order_check}{checks}:
                    cells += ({values},)
                    count += 1
                    record = state = None  # they may refer to a buffer that the generator is about to close
                    continue
        except {missing}:
            pass
        # A row's results are either all kept or all encoded, so that they stay in order.
        results = encode_rest(cells, record, value)
        record = state = None
        {release}
        return (), result_outcome(invocation, index, results)
    return cells, flat_outcomes[count] if count < len(flat_outcomes) else FLAT * count
"""
"""The template of `finish`, which returns the cells and the outcome for any value that is not one flat result."""

_ROW_INDENTATION = " " * 12
_CALL_IN_LOOP = "record = context.run({function}, {arguments})"
_CALL_IN_FINISH = "value = {function}({arguments})"

_DATACLASS_READING: dict[str, Any] = {"load": "", "read": "record.{}", "missing": "AttributeError", "order_check": ""}
_MODEL_READING: dict[str, Any] = {
    "load": "state = record.__dict__\n",  # once, because a model's `__getattr__` slows every attribute
    "read": "state[{!r}]",
    "missing": "KeyError",
    "order_check": "[*state] == field_names and ",
}


class SliceLimit(Protocol):
    """Tells a `FlatLoop` when to return.

    Attributes:
        is_slice_over: Whether to return after the current row. Any thread may set it.
        slice_ends_at: The time (ns) after which to do the same. It is read once for each slice.
    """

    is_slice_over: bool
    slice_ends_at: float

    def is_cancelled(self) -> bool:
        """Whether a running row is no longer needed. If so, `is_slice_over` must soon become true."""
        ...


class FlatRunner:
    """Runs the rows of one split for a flat function, in place of the scheduler."""

    def __init__(self, bypass: Bypass, name: str, flat: FlatFunction) -> None:
        self._bypass = bypass
        self._flat = flat
        self._loop = FlatLoop(bypass.instance, name, flat, bypass)

    def run_block(self, rows: Rows) -> list[Outcome] | None:
        """Implements `Shortcut`."""
        bypass = self._bypass
        # For plain rows, the scheduler would take several times as long as the rest of the job.
        if self._prefers_scheduler() and not self._flat.are_plain(rows.records):
            return None
        indexes, run_slice = self._loop.start(rows.records, bypass.invocation_for(rows), rows.result_cells)
        outcomes = bypass.run_in_slices(rows, len(indexes), run_slice, may_give_up=True)
        if bypass.turn.is_out_of_patience:  # a row that was given up may still add its cells
            results = sum(len(outcome) for outcome in outcomes if type(outcome) is tuple)
            rows.result_cells = rows.result_cells[: results * len(self._flat.result_fields)]
        if len(indexes) == len(rows.records):
            return outcomes
        remaining = iter(outcomes)
        return [record if type(record) is Unreadable else next(remaining) for record in rows.records]

    def _prefers_scheduler(self) -> bool:
        has_priority = self._bypass.turn.message.effect.batch.header.effective_priority != 0
        return self._flat.is_traced or has_priority or self._bypass.instance.scheduler.is_main_thread_contended()


class FlatLoop:
    """The loop of calls of a flat function, for the splits of direct jobs and the blocks of ordinary ones."""

    def __init__(self, instance: ServerInstance, name: str, flat: FlatFunction, limit: SliceLimit) -> None:
        self._instance = instance
        self._name = name
        self._flat = flat
        self._limit = limit
        self._outcomes = instance.invoker.outcomes
        self._encode = _encoder_for(flat.result_hint, name)

    def start(
        self, records: Sequence[bytes | Unreadable], invocation: Invocation, cells: list[Any]
    ) -> tuple[Sequence[int], Callable[[list[Any]], None]]:
        """Return the indexes of the readable records, and a function that runs the next slice of them.

        That function appends the outcome of each row to its argument, after it has added the fields of the row's flat
        results to `cells`. Slices of different records may alternate, always on the thread of the plain functions.
        """
        indexes: Sequence[int] = range(len(records))
        columns = self._flat.columns_of(records) if self._flat.takes_columns else None
        if columns is not None:
            loop, rows = self._column_loop, zip(indexes, *columns, strict=True)
        else:
            payloads = list(records)
            if Unreadable in set(map(type, payloads)):
                indexes = [index for index in indexes if type(payloads[index]) is not Unreadable]
                payloads = [payloads[index] for index in indexes]
            loop, rows = self._record_loop, zip(indexes, payloads, strict=True)
        work = Work(invocation.effect.batch, None, self._outcomes.now, invocation=invocation)
        return indexes, partial(loop, rows, work, invocation, cells)

    @cached_property
    def _column_loop(self) -> Callable[..., None]:
        cells = [f"cell_{index}" for index in range(len(self._flat.payload_fields))]
        return self._generate_loop(", ".join(cells), partial(self._flat.call_source, cells))

    @cached_property
    def _record_loop(self) -> Callable[..., None]:
        return self._generate_loop("payload", partial(str.format, function="call_with", arguments="payload"))

    def _generate_loop(self, inputs: str, call_source: Callable[[str], str]) -> Callable[..., None]:
        """`inputs` are the variables for a row. `call_source` is like that of `FlatFunction`."""
        flat = self._flat
        instance = self._instance
        max_bytes = self._outcomes.config.max_payload_bytes
        if is_iterator_hint(flat.result_hint):
            max_bytes = min(max_bytes, MAX_YIELDED_BYTES)
        max_results = min(MAX_PARTS, MAX_RESULTS_BYTES // max_bytes)  # so many cannot exceed a limit
        method, decode, begins = flat.method, flat.decode, instance.invoker.context.begins
        options = options_of(instance.functions[self._name])
        runner = Runner(self._outcomes, self._name, options, begins=begins, ring=instance.ring)
        keeps_results = bool(flat.result_fields) and not self._outcomes.config.consume
        scope = flat.scope() | runner.scope()
        scope |= {
            "__name__": __name__,  # so that users' tracebacks omit the generated frame
            "FLAT": FLAT,
            "GeneratorType": GeneratorType,
            "Result": flat.result_class if keeps_results else None,
            "call_with": lambda payload: method(decode(payload)),
            "copy_context": copy_context,
            "encode": self._encode,
            "encode_rest": partial(_encode_rest, flat, self._encode),
            "field_names": list(flat.result_fields),
            "flat_outcomes": _FLAT_OUTCOMES,
            "inf": inf,
            "is_cancelled": self._limit.is_cancelled,
            "limit": self._limit,
            "max_results": max_results,
            "now": instance.host.now,
        }
        reading = _MODEL_READING if flat.result_model else _DATACLASS_READING
        generate: Callable[..., Any] = partial(compile_checks, max_bytes=max_bytes, **reading)
        if is_iterator_hint(flat.result_hint):
            row, finishing = _YIELDING_ROW_SOURCE, {"inputs": inputs, "call": call_source(_CALL_IN_FINISH)}
        else:
            row, finishing = _RETURNING_ROW_SOURCE, {"inputs": "value", "call": ""}
        scope["finish"] = generate(_FINISH_SOURCE, flat.result_fields, scope, **finishing)
        source = _LOOP_SOURCE.replace("{row}", row.replace("\n", "\n" + _ROW_INDENTATION))
        begin = "" if begins is None else "notify_begin(invocation, index)"
        call = call_source(_CALL_IN_LOOP)
        return generate(source, flat.result_fields, scope, inputs=inputs, begin=begin, call=call)  # type: ignore[no-any-return]  # generated


def encode_cells(fields: Fields, cells: list[Any], model: type | None) -> list[bytes]:
    """Return the JSON of each flat result whose fields are in `cells`. `model` is their class if it is pydantic's."""
    return encode_rows(list(fields), with_model_spelling(model, cells))


_FLAT_OUTCOMES = [FLAT * count for count in range(64)]
"""The outcome of a row by its number of flat results. New tuples would trigger collections."""


def _encode_rest(
    flat: FlatFunction,
    encode: Callable[[Any], Any],
    cells: list[Any],
    record: Any,
    generator: Generator[Any, None, None],
) -> Iterator[Any]:
    """Yield all encoded results of a generator that has yielded the results in `cells`, and then `record`."""
    with closing(generator):
        yield from encode_cells(flat.result_fields, cells, flat.result_model)
        encoded = list(encode(iter([record])))
        del record  # it may hold a view of a buffer that the generator is about to close or resize
        yield from encoded
        yield from encode(generator)


def _encoder_for(result_hint: Any, name: str) -> Function:
    """Return the function that encodes a result in the ordinary way."""

    def unchanged(value: Any) -> Any:
        return value

    unchanged.__annotations__ = {"return": result_hint}
    return with_codec(unchanged, name)
