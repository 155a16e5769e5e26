"""Runs the `finish` option of a map-reduce's function, which turns each key's final value into its result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.core.reduction.folding import UserCodeError
from palm.core.reduction.keys import EncodedKey
from palm.core.reduction.tables import Table
from palm.errors import BadFrame
from palm.payloads.codecs import encode_value
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.declarations.pair_hints import finish_codec_of
from palm.runtime.user_code.queues.map_encoding import KeyFailed
from palm.runtime.user_code.results.routing import RefusedResult


class Finisher:
    """Calls one `finish` function and encodes its results. Use it on the user's thread."""

    def __init__(self, finish: Callable[[Any, Any], Any], pairs: PairCodec, max_result_bytes: int) -> None:
        codec = finish_codec_of(finish)
        self._finish = finish
        self._encode = encode_value if codec is None else codec.encode
        self._pairs = pairs
        self._max_result_bytes = max_result_bytes

    def finish_table(self, table: Table, failed: KeyFailed) -> Table:
        """Replace each pair in a merged table with its result or its error, and leave out the keys without either."""
        is_kept = [True] * len(table.keys)
        for index, encoded_key in enumerate(table.keys):
            if table.failed[index]:
                continue
            try:
                key, value = self._pairs.decode(table.values[index])
                if isinstance(key, EncodedKey):
                    key = self._pairs.key.codec.decode(key.encoded)
            except Exception as error:  # a type's own validators can raise anything
                raise BadFrame(f"a partial result does not have the types of this worker's hints: {error}") from error
            try:
                result = self.result_of(key, value)
            except KeyboardInterrupt:  # Ctrl-C is not a failure of the key
                raise
            except BaseException as error:  # anything else that user code raises fails the key
                result = failed(UserCodeError(encoded_key, error), encoded_key)
                table.failed[index] = True
            if result is None:
                is_kept[index] = False
            else:
                table.values[index] = result
        return table.compress(is_kept)

    def result_of(self, key: Any, value: Any) -> bytes | None:
        """Return the encoded result, or None to drop the key. Raises the user's exception, or RefusedResult."""
        is_interruptible = True  # noqa: F841  # see `signal_guard`
        result = self._finish(key, value)
        if result is None:
            return None
        try:
            encoded = self._encode(result)
        except Exception as error:  # encoding an arbitrary value may raise anything
            raise RefusedResult("BAD_RESULT", "TypeError", f"cannot encode the result of finish: {error}") from error
        if len(encoded) > self._max_result_bytes:
            text = f"got {len(encoded)} bytes from finish, over the limit of {self._max_result_bytes}"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return encoded
