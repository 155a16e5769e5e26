"""A typed function may run on the event loop only if decoding and encoding run none of the user's code."""

import dataclasses
import functools
import time
from typing import Annotated

import pydantic
import pytest

from palm.runtime.user_code.declarations.short_functions import is_short
from palm.runtime.user_code.declarations.type_hints import with_codec


@dataclasses.dataclass
class Row:
    amount: int | None = 1


class Model(pydantic.BaseModel):
    rows: list[Row] = []


@dataclasses.dataclass
class Slow(Row):
    def __post_init__(self):
        time.sleep(1)


class Validated(Model):
    @pydantic.field_validator("rows")
    @classmethod
    def look_up(cls, rows):
        return rows


def wrapped_echo(hint):
    def echo(value):
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    return with_codec(echo, "echo")


@pytest.mark.parametrize("hint", [dict, str, list[float], Row, Model | None])
def test_plain_data_keeps_a_function_short(hint):
    function = wrapped_echo(hint)
    assert is_short(function)
    assert not is_short(functools.wraps(function)(lambda payload: function(payload)))


@pytest.mark.parametrize(
    "hint",
    [
        Slow,
        Validated,
        pydantic.create_model("Nested", rows=(list[Slow], ...)),
        pydantic.create_model("Stamped", at=(float, pydantic.Field(default_factory=time.time))),
        Annotated[int, pydantic.AfterValidator(abs)],
    ],
)
def test_type_with_user_code_does_not(hint):
    assert not is_short(wrapped_echo(hint))
