"""`BlockJob`, the state that the blocks of one job share on a worker, including the verdict on its speed."""

from __future__ import annotations

from math import inf
from typing import Callable

import msgspec

from palm.core.message import Header
from palm.core.route import Stage
from palm.direct.worker.blocks.answers import AnswerEncoder
from palm.direct.worker.blocks.plain_loop import PlainLoop
from palm.direct.worker.flat_rows import FlatLoop
from palm.direct.worker.forked_slices import stop_in_children
from palm.direct.worker.worker import Worker
from palm.named_jobs.blocks.messages import NewBlock
from palm.named_jobs.job_types import JobTypes
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.queues.retries import Retries

TURN_NS = 9_000_000
"""How long a turn parses and runs rows. With the encoding of the results, an answer takes about 10 ms."""

MAX_ROW_NS = 20_000
"""The time that a row of a block may take. No request to a service is this quick, so a crash repeats few of those."""

OVERHEAD_ROW_NS = 20_000
"""The further time for a function that takes a model or is not flat, whose run time includes its codec and PALM's part
of middleware. These take no simulated time.
"""

MAX_SLOW_TURNS = 16
"""How many turns in a row must be slow before the job is. A busy machine often delays a few."""

LONG_TURN_NS = 4 * TURN_NS
"""A busy machine makes many turns somewhat longer, but few as long as this."""

MAX_EXCESS_NS = 500_000_000
"""How far long turns may put a plain function behind `MAX_ROW_NS` a row. It takes more than one, because a longer
delay ends its turn in another way (see `OVERDUE_NS`).
"""


def can_run_blocks(worker: Worker, header: Header) -> bool:
    """Whether this worker may call a function for the rows of blocks, which have this header."""
    instance, function = worker.instance, header.target.function
    kind = instance.settings.traits.kind
    if function not in instance.functions or not kind.runs_directly or kind.maps or kind.names_branches:
        return False
    options = options_of(instance.functions[function])
    if options.at_most_once or options.rate or options.timeout_ns is not None:
        return False
    if worker.is_recording or not worker.is_written_in_python(function):
        return False
    return not instance.denial_reason(header)


class BlockJob:
    """Implements `SliceLimit` for the block whose turn it is.

    Attributes:
        loop: The loop of calls if the function is plain. Other functions run through the scheduler.
        retries: Decides about the rows that have raised in that loop.
    """

    def __init__(self, worker: Worker, first_block: NewBlock) -> None:
        instance, name = worker.instance, first_block.function
        self.function = name
        self.is_slice_over = False
        self.slice_ends_at = inf
        stop_in_children(self)
        self.is_block_closed: Callable[[], bool] = lambda: False
        self.types = JobTypes((Stage(instance.name, name),), lambda stage: worker.columns[stage.function])
        self.types.source, self.types.marked = msgspec.json.decode(first_block.types)
        self.types.fetch_result()
        self._capacity = instance.capacities[name]
        self.flat = worker.flat_function(name, with_models=True, with_retries=True) if self._capacity.is_plain else None
        self.loop: FlatLoop | PlainLoop | None = None
        if self.flat is not None:
            self.loop = FlatLoop(instance, name, self.flat, self)
        elif PlainLoop.can_run(instance, name):
            self.loop = PlainLoop(instance, name, self)
        self.retries = Retries(
            instance.host, name, options_of(instance.functions[name]), instance.invoker.stats_of[name]
        )
        self.encoder = AnswerEncoder(self.flat, self.types, has_sinks=first_block.has_sinks)
        has_overhead = not (self.flat and self.flat.payload_fields) and instance.invoker.context.begins is None
        self._max_row_ns = MAX_ROW_NS + OVERHEAD_ROW_NS * has_overhead
        self._slow_turns = 0
        self._excess_ns = 0
        """The time that long turns have taken beyond their limit, less the time that later ones have saved."""

    def is_cancelled(self) -> bool:
        return self.is_block_closed()

    def judge_turn(self, rows: int, took_ns: int) -> bool | None:
        """Count a turn, and return whether the function is slow, or None if that is not known yet."""
        batch = self._capacity.batch or 1  # each row of a batch has been counted with the time of the whole call
        limit_ns = rows * self._max_row_ns
        excess_ns = took_ns // batch - limit_ns
        if self._capacity.is_plain:
            # Only the last row can have overrun the turn. A busy machine may be to blame, unless it happens often.
            is_long, took_ns = took_ns >= LONG_TURN_NS, min(took_ns, TURN_NS)
            if not is_long:
                excess_ns = took_ns // batch - limit_ns
            if is_long or excess_ns < 0:
                self._excess_ns = min(max(self._excess_ns + excess_ns, 0), MAX_EXCESS_NS)
        self._slow_turns = 0 if took_ns // batch < limit_ns else self._slow_turns + 1
        if excess_ns < 0:
            return False
        return True if self._slow_turns >= MAX_SLOW_TURNS or self._excess_ns == MAX_EXCESS_NS else None
