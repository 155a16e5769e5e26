"""The limits of an application error, and the class and attributes with which it is received and stored."""

import abc
import copy
import pickle
import traceback
from dataclasses import dataclass
from functools import reduce
from http import HTTPStatus

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from palm import ApplicationError, HandlerFailed
from palm.core.application_errors import class_paths, encode_details
from palm.core.message import Failure, Status
from palm.core.route import parse_route
from palm.messaging.message_errors import error_of
from palm.named_jobs.records import pack_error, unpack_error
from palm.payloads.answers import checked, is_answer
from palm.tasks.records import decode_error, decode_tries, encode_error, encode_try
from palm.wire.failure import encode_failure

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda values: st.lists(values) | st.dictionaries(st.text(), values),
    max_leaves=10,
)


def receive(classes, details="", status=410):
    failure = Failure("HANDLER_RAISED", "Gone", "gone", "frames", "shop", "get")
    encoded = encode_failure(failure._replace(status=status, details=details, classes=classes))
    return error_of(0, Status.FAILED, encoded, parse_route("shop.get"))


def copies_of(error):
    return [
        error,
        copy.copy(error),
        pickle.loads(pickle.dumps(error)),
        unpack_error(pack_error(error)),
        decode_error(encode_error(error)),
        decode_tries(encode_try(0, "", error, 0))[0].error,
    ]


def refuse(*arguments, **keywords):
    raise AssertionError("the user's code has run")


class Withdrawn(ApplicationError):
    pass


class Customized(Withdrawn):
    __new__ = __init__ = __init_subclass__ = __str__ = __repr__ = __reduce__ = __setattr__ = refuse
    __len__ = __getattr__ = refuse
    status = details = text = kind = cause = property(refuse)


@dataclass(frozen=True, slots=True)
class WithFields(ApplicationError):
    slug: str


class OfSystem(ApplicationError, PermissionError):
    pass


class OfLookup(KeyError, ApplicationError, abc.ABC):
    pass


TWINS = [type("Twin", (Withdrawn,), {"__module__": module}) for module in ("left", "right")]


@given(JSON, st.sampled_from([Withdrawn, Customized, WithFields, OfSystem, OfLookup]))
@example("é" * 8191, Withdrawn)
@example({"\ud800": "\0"}, Withdrawn)
def test_answer_survives_sending_copying_and_storing(details, own_class):
    for error in copies_of(receive(f"{__name__}:{own_class.__name__}", encode_details(details))):
        assert isinstance(error, own_class) and isinstance(error, HandlerFailed) and error in {error}
        assert (error.kind, error.text, error.status, error.details, error.cause) == (
            "Gone",
            "gone",
            410,
            details,
            None,
        )
        assert str(error) == "shop.get raised Gone: gone (attempt 1)" and error.definite
        assert "frames" in "".join(traceback.format_exception(error))


@pytest.mark.parametrize(
    ("classes", "nearest"),
    [
        (class_paths(TWINS[0]()), TWINS[0]),
        (class_paths(TWINS[1]()), TWINS[1]),
        ("__main__:Withdrawn", Withdrawn),
        ("other:Twin\nother:Withdrawn", Withdrawn),
        ("other:NeverDefined\nright:Twin\nother:Withdrawn", TWINS[1]),
        ("builtins:SystemExit", ApplicationError),
        ("", ApplicationError),
    ],
)
def test_class_is_matched_by_path_then_by_name_then_by_base(classes, nearest):
    assert nearest in type(receive(classes)).__bases__


def test_message_is_the_text_however_a_subclass_sets_it():
    @dataclass
    class Fields(ApplicationError):
        text: str
        status: int = 404

    class Default(ApplicationError):
        text = "gone"

    class Missing(ApplicationError, KeyError):
        pass

    for error in (Fields("gone", 410), Fields(text="gone"), Default(), Missing("gone"), WithFields("gone")):
        assert str(error) == "gone"
    assert str(Default("sold")) == "sold"


def test_message_that_is_passed_to_the_constructor_wins_over_a_subclasses_text():
    class Refused(ApplicationError):
        def __init__(self, body):
            super().__init__("gone")
            self.text = body

    class Derived(ApplicationError):
        text = property(str)

    assert str(Refused("private")) == str(copy.copy(Refused("private"))) == str(Derived("gone")) == "gone"


def test_only_client_error_statuses_are_allowed():
    known = {status for status in HTTPStatus if status // 100 == 4}
    tried = [*range(600), "404", 404.0, True]
    assert [status for status in tried if is_answer(ApplicationError(status=status))] == sorted(known - {407, 408, 421})
    assert ApplicationError().status == 400


@pytest.mark.parametrize(
    ("details", "reason"),
    [
        (object(), "type object is unsupported"),
        (float("nan"), "JSON value"),
        (["x" * 16381], "16385 bytes"),
        (reduce(lambda inner, _: [inner], range(201), 0), "200 levels"),
    ],
)
def test_invalid_details_name_the_cause(details, reason):
    error = checked(Withdrawn(details=details))
    assert type(error) is ValueError and reason in str(error)


@pytest.mark.parametrize("fields", [{"status": 200}, {"details": "{"}, {"details": "NaN"}, {"details": "[" * 9000}])
def test_invalid_fields_from_a_peer_leave_an_ordinary_failure(fields):
    assert type(receive("", **fields)) is HandlerFailed
