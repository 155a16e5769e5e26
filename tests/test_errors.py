"""Errors survive pickling, and point to the user's own code."""

from __future__ import annotations

import copy
import pickle
import traceback
from collections.abc import Iterator

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from palm import errors
from palm.errors import Compacted, HandlerFailed, MessageFailed, PalmError
from palm.runtime.user_code.results.tracebacks import format_own_traceback


def kinds(kind: type[PalmError]) -> Iterator[type[PalmError]]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from kinds(subclass)


def one_of(kind: type[PalmError]) -> PalmError:
    if kind is HandlerFailed:
        return HandlerFailed(
            kind="KeyError", text="'x'", remote_traceback=TRACE, server="shop", function="f", attempt=2
        )
    return Compacted("gone", compact_revision=7) if kind is Compacted else kind("what there is to say")


TRACE = """Traceback (most recent call last):
  File "/srv/shop.py", line 12, in price
    return json.loads(text)
  File "/usr/lib/python3.11/json/decoder.py", line 355, in raw_decode
    raise JSONDecodeError
ValueError: no JSON
"""
JAVA_TRACE = """java.lang.NumberFormatException: For input string: "x"
\tat java.base/java.lang.Integer.parseInt(Integer.java:652)
\tat shop.Shop.price(Shop.java:25)
\tat shop.Shop.lambda$main$0(Shop.java:40)
\tat io.palm.Palm$Function.call(Palm.java:201)
\tat java.base/jdk.internal.reflect.DirectMethodHandleAccessor.invoke(Unknown Source)
"""
JAVASCRIPT_TRACE = """RangeError: no such word
    at JSON.parse (<anonymous>)
    at read (file:///srv/node_modules/words/read.js:7:3)
    at Object.price [as run] (file:///srv/my shop/shop.mjs:25:9)
    at file:///srv/main.mjs:3:1
    at process.processTicksAndRejections (node:internal/process/task_queues:95:5)
"""


@pytest.mark.parametrize("kind", [subclass for subclass in kinds(PalmError) if subclass.__module__ == errors.__name__])
def test_errors_survive_pickling(kind: type[PalmError]) -> None:
    """The text, fields and notes survive every pickle protocol, and copying."""
    error = one_of(kind)
    if isinstance(error, MessageFailed):
        error.sequence = 3
    error.add_note("in the nightly run")
    for again in (*(pickle.loads(pickle.dumps(error, protocol)) for protocol in range(6)), copy.copy(error)):
        assert type(again) is kind and str(again) == str(error) and vars(again) == vars(error)


@pytest.mark.parametrize(
    ("trace", "location"),
    [
        (TRACE, "/srv/shop.py, line 12"),
        (
            TRACE.replace("/srv", "/venv/lib/python3.11/site-packages/shop"),
            "/usr/lib/python3.11/json/decoder.py, line 355",
        ),
        (TRACE + '  File "pandas/_libs/tslibs/parsing.pyx", line 9, in f\n', "/srv/shop.py, line 12"),
        (TRACE + '\nThe above exception was ...:\n\n  File "/srv/other.py", line 3, in f\n', "/srv/other.py, line 3"),
        ('  | Traceback:\n  |   File "/srv/shop.py", line 4, in f\n', "/srv/shop.py, line 4"),
        (JAVA_TRACE, "Shop.java, line 25"),
        (JAVA_TRACE.replace("shop.Shop", "java.util.Shop"), "Integer.java, line 652"),
        (JAVASCRIPT_TRACE, "/srv/my shop/shop.mjs, line 25"),
        (JAVASCRIPT_TRACE.split("    at Object")[0], "/srv/node_modules/words/read.js, line 7"),
        (JAVASCRIPT_TRACE.replace("file://", "").replace("my ", ""), "/srv/shop/shop.mjs, line 25"),
        ("[... cut ...]\nValueError: no JSON", ""),
        ("", ""),
    ],
)
def test_error_location_is_in_user_code(trace: str, location: str) -> None:
    """It is the innermost frame outside libraries, or else the innermost frame."""
    error = HandlerFailed(kind="ValueError", text="no JSON", remote_traceback=trace, server="shop", function="f")
    assert error.place == location and (f"({location}; attempt 1)" if location else "(attempt 1)") in str(error)


def test_exception_without_a_message_is_shown_by_name() -> None:
    """A bare `assert` raises such an exception."""
    error = HandlerFailed(kind="AssertionError", text="", server="shop", function="f", instance="i")
    assert str(error) == "shop.f raised AssertionError (instance i, attempt 1)"


@given(st.lists(st.sampled_from(["call", "handle", "wrap", "hide", "group"]), max_size=6))
@example(["call", "call", "group", "wrap"])
def test_frames_of_nested_calls_do_not_change_a_functions_traceback(steps: list[str]) -> None:
    def chain(trace: str) -> Exception:
        error: Exception = KeyError("first")
        for step in steps:
            previous, error = error, ValueError(step)
            if step == "call":
                error = HandlerFailed(kind="ValueError", text="", remote_traceback=trace)
            elif step == "group":
                error = ExceptionGroup("calls", [previous, error])
                continue
            elif step != "handle":
                error.__cause__ = previous if step == "wrap" else None
            error.__context__ = previous
        return error

    assert format_own_traceback(chain("inner frames"), None) == "".join(traceback.format_exception(chain("")))


def _raise_by(steps: list[str], text: str) -> None:
    if not steps:
        raise KeyError(text) if len(text) % 2 else {}[text]
    try:
        _raise_by(steps[1:], text)
    except Exception as error:
        if steps[0] == "wrap":
            raise ValueError(text) from error
        if steps[0] == "group":
            raise ExceptionGroup(text, [error, TypeError()]) from None
        if steps[0] == "handle":
            raise ValueError(text)  # noqa: B904  # the context is under test
        error.add_note(text)
        raise


@given(st.lists(st.tuples(st.lists(st.sampled_from(["pass", "handle", "wrap", "group"]), max_size=5), st.text())))
def test_repeated_tracebacks_are_those_of_python(failures: list[tuple[list[str], str]]) -> None:
    for steps, text in failures:
        with pytest.raises(Exception) as raised:
            _raise_by(steps, text)
        assert format_own_traceback(raised.value, raised.tb) == "".join(traceback.format_exception(raised.value))


def test_equal_code_in_two_files_keeps_its_own_file_name() -> None:
    for file in "first.py", "second.py":
        with pytest.raises(KeyError) as raised:
            exec(compile("{}[0]", file, "exec"))
        assert file in format_own_traceback(raised.value, raised.tb)
