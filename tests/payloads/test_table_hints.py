"""Hints with arrays and tables: what a server declares, and the remedies for those that cannot work."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy
import pandas
import pyarrow as pa
import pytest

import palm
from palm.errors import BadRequest
from palm.payloads.codecs import BadPayload, codec_of
from palm.payloads.declared import parse_declared
from palm.runtime.user_code.declarations.signatures import signature_of
from palm.runtime.user_code.declarations.type_hints import with_codec


@dataclass
class WithArray:
    vector: numpy.ndarray


@dataclass
class WithScalar:
    score: numpy.float32


def hinted(parameter: Any, result: Any) -> Any:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {"value": parameter, "return": result}
    return function


@pytest.mark.parametrize(
    ("result", "remedy"),
    [
        (WithArray, r"list\[float\].* return a pyarrow.Table"),
        (WithScalar, r"list\[float\].* return a pyarrow.Table"),
        (list[pa.Table], "yield each with the hint Iterator"),
    ],
)
def test_an_array_or_table_inside_json_names_a_remedy(result: Any, remedy: str) -> None:
    with pytest.raises(BadRequest, match=remedy):
        with_codec(hinted(int, result), "f")


def test_a_batch_of_rows_as_a_table_names_the_chunk_option() -> None:
    with pytest.raises(BadRequest, match=r"remove batch=.*chunk=256"):
        with_codec(palm.function(batch=8)(hinted(pa.Table, pa.Table)), "f")


def test_a_parquet_file_for_a_table_parameter_names_a_remedy() -> None:
    codec = codec_of(pa.Table)
    assert codec is not None
    with pytest.raises(BadPayload, match="is a Parquet file.* without format='whole'"):
        codec.decode(b"PAR1...")


@pytest.mark.parametrize(
    ("parameter", "result", "expected"),
    [
        (pa.Table, Iterator[pa.Table], ("arrow", True)),
        (pandas.DataFrame, numpy.ndarray | None, ("pandas", True)),
        (bytes, str, ("", False)),
    ],
)
def test_the_registry_says_which_functions_take_and_return_tables(parameter: Any, result: Any, expected: Any) -> None:
    declared = signature_of(hinted(parameter, result), {}).declared
    assert parse_declared(str(declared)) == declared
    assert (declared.takes_table, declared.returns_table) == expected
