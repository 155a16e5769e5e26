"""Runs the `finish` option of a map-reduce's function, which turns each key's final value into its results."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from math import inf
from typing import Any

from palm.core.delivery.parts import MAX_PARTS
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.reduction.folding import UserCodeError
from palm.core.reduction.keys import EncodedKey
from palm.core.reduction.tables import FinishedKeys, Table
from palm.errors import BadFrame
from palm.payloads.codecs import encode_observed
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.declarations.pair_hints import finish_codec_of
from palm.runtime.user_code.queues.map_encoding import KeyFailed
from palm.runtime.user_code.results.lost_types import note_converted
from palm.runtime.user_code.results.routing import RefusedResult

MAX_KEY_ROWS = MAX_PARTS
MAX_KEY_BYTES = MAX_PAYLOAD_BYTES
"""The limits on the results that one key yields. They travel in one message, so that a key has all of them or none."""

FULL_ANSWER_BYTES = 8 << 20
"""The size of the results at which an answer takes no further key. The last key's results must still fit."""

_ADVICE = 'use a finer key, or for a join see "Join many rows to a small table" in docs/from-beam-spark.md'

_ROW_OVERHEAD_BYTES = 5
"""The most that encoding a result in a table adds to it."""


class Finisher:
    """Calls one `finish` function and encodes its results. Use it on the user's thread."""

    def __init__(self, finish: Callable[[Any, Any], Any], pairs: PairCodec, max_result_bytes: int) -> None:
        codec = finish_codec_of(finish)
        self._finish = finish
        self._encode = partial(encode_observed, note_converted) if codec is None else codec.encode
        self._pairs = pairs
        self._max_result_bytes = max_result_bytes

    def finish_table(self, table: Table, failed: KeyFailed, *, full_bytes: float = inf) -> FinishedKeys:
        """Replace each pair in a merged table with its results or its error, and leave out the keys without either.

        It stops after the key whose results bring their total to `full_bytes`.
        """
        has_outcome: list[bool] = []
        later_rows: list[Sequence[bytes]] = []
        size_bytes = 0
        for index in range(len(table.keys)):
            outcomes = self._outcomes_of(table, index, failed)
            has_outcome.append(bool(outcomes))
            if not outcomes:
                continue
            table.values[index] = outcomes[0]
            if len(outcomes) == 1:  # usual, and a list for each key would keep the garbage collector busy
                later_rows.append(())
                size_bytes += len(outcomes[0]) + _ROW_OVERHEAD_BYTES
            else:
                later_rows.append(outcomes[1:])
                size_bytes += sum(map(len, outcomes)) + _ROW_OVERHEAD_BYTES * len(outcomes)
            if size_bytes >= full_bytes:
                break
        return FinishedKeys(table.compress(has_outcome), later_rows, unfinished=len(table.keys) - len(has_outcome))

    def _outcomes_of(self, table: Table, index: int, failed: KeyFailed) -> list[bytes]:
        """Return an entry's encoded results. If it fails, mark it in the table, and return only its error."""
        if table.failed[index]:
            return [table.values[index]]
        try:
            key, value = self._pairs.decode(table.values[index])
            if isinstance(key, EncodedKey):
                key = self._pairs.key.codec.decode(key.encoded)
        except Exception as error:  # a type's own validators can raise anything
            raise BadFrame(f"a partial result does not have the types of this worker's hints: {error}") from error
        try:
            return self._results_of(key, value)
        except KeyboardInterrupt:  # Ctrl-C is not a failure of the key
            raise
        except BaseException as error:  # anything else that user code raises fails the key
            encoded_key = table.keys[index]
            table.failed[index] = True
            return [failed(UserCodeError(encoded_key, error), encoded_key)]

    def _results_of(self, key: Any, value: Any) -> list[bytes]:
        """Raises the user's exception, or RefusedResult."""
        is_interruptible = True  # noqa: F841  # see `signal_guard`
        returned = self._finish(key, value)
        if returned is None:
            return []
        if not isinstance(returned, Iterator):
            return [self._encode_result(returned)]
        try:
            return self._collect(returned)
        finally:
            if isinstance(returned, Generator):
                returned.close()

    def _collect(self, yielded: Iterator[Any]) -> list[bytes]:
        results = []
        size_bytes = 0
        for count, result in enumerate(yielded, 1):
            if count > MAX_KEY_ROWS:
                text = f"got more than {MAX_KEY_ROWS} results from finish for one key ({_ADVICE})"
                raise RefusedResult("TOO_LARGE", "TooManyResults", text)
            if result is None:
                continue
            encoded = self._encode_result(result)  # now, because the generator may change it when it continues
            results.append(encoded)
            size_bytes += len(encoded)
            if size_bytes > MAX_KEY_BYTES:
                text = f"got more than {MAX_KEY_BYTES} bytes from finish for one key ({_ADVICE})"
                raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return results

    def _encode_result(self, result: Any) -> bytes:
        try:
            encoded = self._encode(result)
        except Exception as error:  # encoding an arbitrary value may raise anything
            raise RefusedResult("BAD_RESULT", "TypeError", f"cannot encode the result of finish: {error}") from error
        if len(encoded) > self._max_result_bytes:
            text = f"got {len(encoded)} bytes from finish, over the limit of {self._max_result_bytes}"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return encoded
