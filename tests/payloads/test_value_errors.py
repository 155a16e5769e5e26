"""Invalid and oversized payloads are refused with the field and the reason, and without their values."""

import dataclasses
import enum
import json
import traceback
import uuid
from typing import Annotated, Literal

import msgspec
import numpy
import pandas
import pyarrow
import pydantic
import pytest

from palm.payloads.codecs import BadPayload, codec_of, encode_value

SECRET = "hunter2"


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr
    code: int


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Tagged(msgspec.Struct, tag=True):
    pass


@dataclasses.dataclass
class Account:
    role: enum.Enum("Role", {"ADMIN": "admin"})


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (Login, {"password": SECRET}, r"Field required - at `\$.code`"),
        (list[Login], [{"password": "", "code": SECRET}], r"valid integer.* at `\$\[0\].code`"),
        (Annotated[Cat | Dog, pydantic.Field(discriminator="kind")], {"kind": SECRET}, "'kind' should be one of"),
        (Annotated[str, pydantic.Field(max_length=3)], SECRET, "at most 3 characters"),
        (Annotated[uuid.UUID, pydantic.Field()], SECRET, "UUID"),
        (Annotated[int, pydantic.BeforeValidator(int)], SECRET, "invalid literal"),
        (Account, {"role": SECRET}, r"Invalid enum value - at `\$.role`"),
        (dict[str, Literal["a"]], {"key": SECRET}, "Invalid enum value"),
        (dict[pydantic.PositiveInt, int], {SECRET: 1}, r"valid integer.* at `\$\.\[key\]`"),
        (Tagged, {"type": SECRET}, r"Invalid value - at `\$.type`"),
    ],
)
def test_errors_do_not_quote_values(hint, value, reason):
    codec = codec_of(hint)
    with pytest.raises(BadPayload, match=reason) as reading:
        codec.decode(msgspec.json.encode(value))
    with pytest.raises((TypeError, ValueError)) as writing:
        codec.encode(value)
    for caught in reading, writing:
        assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_errors_of_binary_formats_do_not_quote_values():
    for codec in codec_of(numpy.ndarray), codec_of(None, "pickle"), codec_of(pyarrow.Table):
        with pytest.raises(BadPayload) as caught:
            codec.decode(b"Ihunter2 and more\n")
        assert "hunt" not in str(caught.value)
    with pytest.raises(TypeError, match="column pin") as caught:
        codec_of(pandas.DataFrame).encode(pandas.DataFrame({"pin": [1, SECRET]}))
    assert SECRET not in str(caught.value)


def stream(*columns, **options):
    tables, sink = [pyarrow.table({"a": column}) for column in columns], pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, tables[0].schema, options=pyarrow.ipc.IpcWriteOptions(**options)) as writer:
        for table in tables:
            writer.write_table(table)
    return sink.getvalue().to_pybytes()


def test_arrow_stream_is_refused_before_it_expands():
    zeros = pyarrow.array(numpy.zeros(1 << 20))
    words = pyarrow.DictionaryArray.from_arrays([0], pyarrow.array(numpy.zeros(9 << 20)))
    payloads = [
        stream(*[zeros] * 9, compression="zstd"),
        stream(*[zeros] * 9, compression="lz4", metadata_version=pyarrow.ipc.MetadataVersion.V4),
        stream(words, compression="zstd"),
        stream(pyarrow.Array.from_buffers(pyarrow.null(), 1 << 30, [None])),
    ]
    original = pyarrow.default_memory_pool()
    pool = pyarrow.proxy_memory_pool(original)
    pyarrow.set_memory_pool(pool)
    try:
        for payload in payloads:
            with pytest.raises(BadPayload, match="would expand to .* over the limit"):
                codec_of(pandas.DataFrame).decode(payload)
    finally:
        pyarrow.set_memory_pool(original)
    assert pool.max_memory() < 1 << 20
    assert codec_of(pyarrow.Table).decode(stream(zeros, compression="zstd"))["a"].chunk(0) == zeros


def test_ordinarily_compressed_arrow_stream_may_exceed_the_largest_payload():
    readings = pyarrow.array(numpy.random.default_rng(1).integers(0, 200, 1 << 20))
    assert codec_of(pyarrow.Table).decode(stream(*[readings] * 9, compression="lz4")).nbytes == 72 << 20


def test_bytes_do_not_disturb_the_search_for_nan():
    """An integer over 64 bits and a None make the search take its slow path."""
    value = {"raw": b"x", "large": 2**70, "note": None}
    assert json.loads(encode_value(value)) == value | {"raw": "eA=="}
    with pytest.raises(ValueError, match=r"nan, which is at \$.real"):
        encode_value(value | {"real": float("nan")})
