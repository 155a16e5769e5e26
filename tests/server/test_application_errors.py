"""An `ApplicationError` reaches the caller as an answer, and does not count as a fault."""

import pytest

import palm
from palm.testing import simulate


class NoSuchBook(palm.ApplicationError):
    status = 404


class Library(palm.RegisteredServer):
    def plain(self, payload):
        raise NoSuchBook("no such book", details={"isbn": [1, None]})


def test_caller_catches_the_class_that_the_function_raised():
    with simulate(Library, name="library") as sim:
        with pytest.raises(NoSuchBook) as raised:
            sim.client().call("library.plain", b"")
    assert isinstance(raised.value, palm.HandlerFailed)
    assert (raised.value.status, raised.value.details) == (404, {"isbn": [1, None]})
