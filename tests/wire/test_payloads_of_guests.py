"""Models of pydantic and arrays of numpy as payloads, for those who have them."""

from __future__ import annotations

import dataclasses
import math
import subprocess
import sys
from collections.abc import Iterator
from typing import Annotated, Any

import annotated_types
import numpy
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

import palm
from palm import HandlerFailed, RegisteredServer
from palm.testing import simulate
from palm.wire.payloads import BadPayload, codec_of, encode_value


def test_what_python_takes_for_a_number_is_one() -> None:
    """A bool for an int, and numpy's own numbers, which are what its functions return."""
    for hint, value, payload in (
        (int, True, b"1"),
        (float, 2, b"2"),
        (float, numpy.float64(0.5), b"0.5"),
        (float, numpy.float32(0.5), b"0.5"),
        (int, numpy.int64(3), b"3"),
        (list[float], numpy.array([1.0, 2.0]), b"[1.0,2.0]"),
        (dict[str, bool], {"a": numpy.bool_(True)}, b'{"a":true}'),
    ):
        codec = codec_of(hint)
        assert codec is not None and codec.encode(value) == payload


def test_bounds_in_words_of_pydantic_hold() -> None:
    """Those of text, too; all else would pass them over."""
    for hint, payload, value in (
        (Annotated[int, annotated_types.Ge(1)], b"0", 0),
        (Annotated[str, pydantic.Field(min_length=2)], b"a", "a"),
        (list[Annotated[int, pydantic.Field(ge=1)]], b"[0]", [0]),
        (Crate, b'{"kilos": 0}', {"kilos": 0}),
    ):
        codec = codec_of(hint)
        assert codec is not None
        with pytest.raises(BadPayload):
            codec.decode(payload)
        with pytest.raises(ValueError):
            codec.encode(value)


@dataclasses.dataclass
class Crate:
    kilos: Annotated[float, annotated_types.Gt(0)]


class Parcel(pydantic.BaseModel):
    to: str = pydantic.Field(alias="for")
    kilos: float = pydantic.Field(gt=0)


def test_models_of_pydantic_are_payloads() -> None:
    """By themselves and in others, read and written under their aliases; what they refuse says why."""
    codec, several = codec_of(Parcel), codec_of(list[Parcel])
    assert codec is not None and several is not None
    parcel = codec.decode(b'{"for": "ann", "kilos": 2}')
    assert parcel == Parcel(**{"for": "ann", "kilos": 2}) and codec.encode(parcel) == b'{"for":"ann","kilos":2.0}'
    assert several.decode(several.encode([parcel])) == [parcel]
    with pytest.raises(BadPayload, match="greater than 0"):
        codec.decode(b'{"for": "ann", "kilos": 0}')
    with pytest.raises(ValueError, match="JSON cannot represent inf, which is at .*kilos"):
        codec.encode(parcel.model_copy(update={"kilos": math.inf}))
    with pytest.raises(ValueError):
        codec.encode("ann")


def test_arrays_of_numpy_are_payloads() -> None:
    """With their shape and type; NaN is a number there. Other numbers than the hint names are refused, both ways."""
    codec, floats = codec_of(numpy.ndarray), codec_of(NDArray[numpy.float64])
    assert codec is not None and floats is not None
    array = numpy.array([[1.0, math.nan], [3.0, 4.0]])
    found = floats.decode(codec.encode(array))
    assert numpy.array_equal(found, array, equal_nan=True) and found.dtype == array.dtype
    for wrong in (numpy.array([1]), [1.0]):
        with pytest.raises(TypeError):
            floats.encode(wrong)
    with pytest.raises(BadPayload, match="its dtype is int64"):
        floats.decode(codec.encode(numpy.array([1])))


class Tensor:
    """What torch's tensors, JAX's arrays and others have in common."""

    def __init__(self, numbers: Any) -> None:
        self.numbers = numpy.array(numbers, "float32")

    def __dlpack__(self) -> object:
        raise NotImplementedError

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        return self.numbers

    def __iter__(self) -> Iterator[Tensor]:
        return map(Tensor, self.numbers)

    def tolist(self) -> Any:
        return self.numbers.tolist()


def test_tensors_travel_as_arrays_and_as_lists() -> None:
    """By the hint, and as an array where there is none."""
    array, numbers, number = codec_of(numpy.ndarray), codec_of(list[float]), codec_of(float)
    assert array is not None and numbers is not None and number is not None
    assert numpy.array_equal(array.decode(array.encode(Tensor([1, 2]))), [1, 2])
    assert encode_value(Tensor([1, 2])) == array.encode(Tensor([1, 2]))
    assert (numbers.encode(Tensor([1, 2])), number.encode(Tensor(0.5))) == (b"[1.0,2.0]", b"0.5")


class Model(RegisteredServer):
    @palm.function(batch=8)
    def embed(self, texts: list[str]) -> numpy.ndarray:
        return numpy.array([[len(text), 0] for text in texts])

    @palm.function(batch=8)
    def torch_embed(self, texts: list[str]) -> list[numpy.ndarray]:
        return Tensor([[len(text), 0] for text in texts])  # type: ignore[return-value]  # no list, yet one in effect

    @palm.function(batch=8)
    def score(self, texts: list[str]) -> list[float]:
        return Tensor([len(text) for text in texts])  # type: ignore[return-value]  # as above

    def untyped(self, text: bytes):  # type: ignore[no-untyped-def]  # what is to be found out
        return numpy.zeros(1)


def test_a_batch_gives_the_rows_of_an_array() -> None:
    """What a model returns for several texts is one array: a row is the result of one message."""
    with simulate(Model, name="model", functions=["embed", "torch_embed", "score", "untyped"]) as sim:
        client = sim.client()
        for function in ("model.embed", "model.torch_embed"):
            rows = client.map(["a", "bcd"], function, returns=numpy.ndarray, ordered=True)
            assert [row.tolist() for row in rows] == [[1, 0], [3, 0]]
        assert list(client.map(["a", "bcd"], "model.score", returns=float, ordered=True)) == [1, 3]
        with pytest.raises(HandlerFailed, match="returned ndarray, .* type hint -> numpy.ndarray"):
            client.call("model.untyped", b"a")


@given(st.binary())
def test_no_bytes_are_more_than_a_bad_array(payload: bytes) -> None:
    """Neither noise, nor a header that promises more than there is, nor objects."""
    codec = codec_of(numpy.ndarray)
    assert codec is not None
    huge = b"\x93NUMPY\x01\x00\x46\x00{'descr': '<f8', 'fortran_order': False, 'shape': (1000000000000,), }\n"
    for one in (payload, huge + payload, codec.encode(numpy.arange(9)) + b"x"):
        with pytest.raises(BadPayload):
            codec.decode(one)


def test_their_values_are_payloads_by_themselves() -> None:
    """Without a hint, as a caller has none."""
    parcel = Parcel(**{"for": "ann", "kilos": 2})
    model, array = codec_of(Parcel), codec_of(numpy.ndarray)
    assert model is not None and model.decode(encode_value(parcel)) == parcel
    assert array is not None and list(array.decode(encode_value(numpy.arange(3)))) == [0, 1, 2]


@pytest.mark.parametrize("first", ["simulated", "real"])
def test_models_may_hold_dates_in_either_world(first: str) -> None:
    """The simulator has types of its own for them; pydantic has a table by type, made where it was first used."""
    code = (
        "import datetime, pydantic\n"
        "from palm.sim.user_code import sandbox\n"
        "from palm.wire.payloads import codec_of\n"
        "def simulated():\n    with sandbox.installed():\n        real()\n"
        "def real():\n"
        "    model = pydantic.create_model('Bill', day=datetime.date, at=(datetime.datetime | None, None))\n"
        "    codec = codec_of(model)\n"
        '    assert codec.encode(codec.decode(b\'{"day": "2026-12-31"}\')) == b\'{"day":"2026-12-31","at":null}\'\n'
    )
    code += "simulated(); real()" if first == "simulated" else "real(); simulated()"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
