"""Encodes the outcomes of a block's rows for its client."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple, Sequence

import msgspec

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.direct.messages import Failed
from palm.direct.worker.flat_functions import FlatFunction
from palm.direct.worker.flat_rows import encode_cells
from palm.direct.worker.outcomes import FLAT, SUCCESS_CLASSES, classes_of, results_in, with_flat
from palm.named_jobs.blocks.messages import BlockAnswer, result_columns_of
from palm.named_jobs.blocks.results import NO_OUTCOME, ResultBlock, encode_fields
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.sender import with_digits
from palm.payloads.pydantic.flat_models import with_model_spelling

FULL_ANSWER_BYTES = 8 << 20
"""The size at which further outcomes wait for the next answer. Such results gain nothing from blocks."""

SAMPLE_RESULTS = 16


class EndedRows(NamedTuple):
    """Rows in ascending order, with their `Outcome`s. A row whose outcome is None is reported elsewhere.

    Attributes:
        payloads: Those of the rows. They are empty if the results do not depend on them.
        cells: The fields of their flat results.
    """

    sequences: Sequence[int]
    payloads: Sequence[bytes]
    outcomes: list[Any]
    cells: list[Any]


class AnswerEncoder:
    """Encodes the outcomes of one job.

    Attributes:
        keeps_digits: Whether results get the digits of their payloads back. See `send_all`.
    """

    def __init__(self, flat: FlatFunction | None, types: JobTypes, *, has_sinks: bool) -> None:
        self.keeps_digits = has_sinks and types.has_untyped_results()
        self._fields = flat.result_fields if flat else {}
        self._model = flat.result_model if flat else None
        self._types = types
        self._result_columns = result_columns_of(types) if list(types.declared_columns()) == list(self._fields) else b""

    def fill(self, answer: BlockAnswer, ended: deque[EndedRows]) -> None:
        """Move outcomes from `ended` to the answer, until it is full."""
        answer.result_columns = self._result_columns
        free_bytes = FULL_ANSWER_BYTES
        while ended:
            rows = ended.popleft()
            part = BlockAnswer()
            is_divisible = len(rows.sequences) > 1
            size_bytes = self._estimate_bytes(rows)
            if size_bytes <= FULL_ANSWER_BYTES or not is_divisible:
                size_bytes = self._encode(part, rows)
            if size_bytes > FULL_ANSWER_BYTES and is_divisible:
                ended.extendleft(reversed(self._halves(rows)))
                answer.is_slow = True
            elif size_bytes > PAYLOAD_CEILING_BYTES - FULL_ANSWER_BYTES:  # only a single row's results can be streamed
                answer.returned += rows.sequences
            else:
                answer.results += part.results
                answer.failed |= part.failed
                if (free_bytes := free_bytes - size_bytes) <= 0:
                    return

    def _estimate_bytes(self, rows: EndedRows) -> int:
        """Estimate the size before encoding, because thousands of results may refer to one large value."""
        if not rows.cells:
            return sum(map(len, results_in(rows.outcomes)))
        sample = rows.cells[: SAMPLE_RESULTS * len(self._fields)]
        return len(msgspec.json.encode(sample)) * len(rows.cells) // len(sample)

    def _halves(self, rows: EndedRows) -> list[EndedRows]:
        half = len(rows.sequences) // 2
        cut = len(self._fields) * sum(len(outcome) for outcome in rows.outcomes[:half] if type(outcome) is tuple)
        return [
            EndedRows(rows.sequences[:half], rows.payloads[:half], rows.outcomes[:half], rows.cells[:cut]),
            EndedRows(rows.sequences[half:], rows.payloads[half:], rows.outcomes[half:], rows.cells[cut:]),
        ]

    def _encode(self, answer: BlockAnswer, rows: EndedRows) -> int:
        """Add the rows to an empty answer, and return its size."""
        sequences, payloads, outcomes, cells = rows
        classes = classes_of(outcomes)
        if not classes <= SUCCESS_CLASSES:
            pairs = zip(sequences, outcomes, strict=True)
            answer.failed = {number: (end.status, end.failure) for number, end in pairs if type(end) is Failed}
            kept = [index for index, outcome in enumerate(outcomes) if type(outcome) in SUCCESS_CLASSES]
            sequences, outcomes = [sequences[index] for index in kept], [outcomes[index] for index in kept]
            payloads = payloads and [payloads[index] for index in kept]
            classes &= SUCCESS_CLASSES
        size_bytes = sum(len(failure) for _, failure in answer.failed.values())
        if not sequences:
            return size_bytes

        if classes == {tuple} and cells:
            names, data = list(self._fields), encode_fields(with_model_spelling(self._model, cells), len(self._fields))
        else:
            outcomes = self._encoded(outcomes, cells, payloads)
            classes, names, data = classes_of(outcomes), [], msgspec.msgpack.encode(results_in(outcomes))
        count = sequences[-1] + 1 - sequences[0]
        answer.results = [ResultBlock(sequences[0], count, _counts_of(sequences, outcomes, classes), names, data)]
        return size_bytes + len(data)

    def _encoded(self, outcomes: list[Any], cells: list[Any], payloads: Sequence[bytes]) -> list[Any]:
        if cells:
            results = encode_cells(self._fields, cells, self._model)
            outcomes = results if outcomes.count(FLAT) == len(outcomes) else with_flat(outcomes, iter(results))
        if payloads and self._types.may_lose_digits(b"\n".join(payloads)):
            pairs = zip(outcomes, payloads, strict=True)
            outcomes = [list(with_digits(results_in([outcome]), payload, self._types)) for outcome, payload in pairs]
        return outcomes


def _counts_of(sequences: Sequence[int], outcomes: list[Any], classes: set[type]) -> list[int]:
    """Return `ResultBlock.counts` for rows that have succeeded. `classes` are those of their outcomes."""
    span = range(sequences[0], sequences[-1] + 1)
    is_whole = len(span) == len(sequences)
    if is_whole and (classes == {bytes} or outcomes[0] == FLAT and outcomes.count(FLAT) == len(outcomes)):
        return []
    if bytes in classes:
        counts = [1 if type(outcome) is bytes else len(outcome) for outcome in outcomes]
    else:
        counts = list(map(len, outcomes))
    if is_whole:
        return counts
    by_sequence = dict(zip(sequences, counts, strict=True))
    return [by_sequence.get(sequence, NO_OUTCOME) for sequence in span]
