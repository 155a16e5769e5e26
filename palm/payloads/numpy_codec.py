"""Encodes numpy arrays and other libraries' tensors as payloads, using the `.npy` format, which includes the dtype and
shape.

numpy is imported only when a type hint or a value needs it.
"""

from __future__ import annotations

import io
import re
import sys
from typing import Any, get_args, get_origin

from palm.payloads.values import BadPayload, ValueCodec

NPY_PREFIX = b"\x93NUMPY"


def is_array(hint: Any) -> bool:
    """Whether the hint is `numpy.ndarray` or `numpy.typing.NDArray[...]`."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and (get_origin(hint) or hint) is numpy.ndarray


def holds_array(value: Any) -> bool:
    """Whether the value is a numpy array or a tensor from torch, JAX or a similar library.

    Arrays and tensors are recognized by their support for the DLPack protocol. Data frames and numpy scalars do not
    implement that protocol, so they do not count as arrays.
    """
    return hasattr(type(value), "__dlpack__")


def check_plain(array: Any) -> None:
    """Raise TypeError if the array has masked values, nulls or a physical unit, because the `.npy` format would
    silently lose that information.
    """
    masked = sys.modules.get("numpy.ma")
    if masked is not None and isinstance(array, masked.MaskedArray) and b"\x01" in array.mask.tobytes():
        raise TypeError("a masked array would lose its mask: send array.filled(numpy.nan) or array.compressed()")
    if getattr(array, "null_count", 0):
        raise TypeError("an Arrow array would lose its nulls: send it in a pyarrow.Table")
    if hasattr(array, "unit") or hasattr(array, "units"):
        raise TypeError(f"a {type(array).__name__} would lose its unit: send numpy.asarray(array)")


def array_codec(hint: Any = None) -> ValueCodec:
    """Return a codec for arrays of the hint's dtype, or of any dtype if the hint has none."""
    import numpy

    dtype = next((argument for kind in get_args(hint)[1:] for argument in get_args(kind) if argument is not Any), None)
    kind = "ndarray" if dtype is None else f"ndarray of {getattr(dtype, '__name__', dtype)}"

    def check(array: Any) -> Any:
        if holds_array(array):
            check_plain(array)
            array = numpy.asarray(array)
        if not isinstance(array, numpy.ndarray):
            is_scalar = isinstance(array, numpy.generic)
            remedy = ": for one number for each message of a batch, use the hint list[float] and array.tolist()"
            raise TypeError(f"expected an ndarray, got {type(array).__name__}{remedy * is_scalar}")
        if dtype is not None and not numpy.issubdtype(array.dtype, dtype):
            raise TypeError(f"the array's dtype is {array.dtype}")
        return array

    def encode(array: Any) -> bytes:
        buffer = io.BytesIO()
        numpy.lib.format.write_array(buffer, check(array), allow_pickle=False)
        return buffer.getvalue()

    def decode(payload: bytes) -> Any:
        buffer = io.BytesIO(payload)
        try:
            array = check(numpy.lib.format.read_array(buffer, allow_pickle=False))
        except Exception as error:  # a bad header can make numpy raise anything, even MemoryError
            reason = re.split("[:;] (?:expected )?b?['\"{]", str(error))[0]  # numpy goes on to quote the payload
            raise BadPayload(f"{type(error).__name__}: {reason}") from None
        if buffer.tell() != len(payload):
            raise BadPayload(f"{len(payload) - buffer.tell()} extra bytes follow the array")
        return array

    return ValueCodec(kind, decode, encode)
