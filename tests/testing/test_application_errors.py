"""`PalmMachine`, `explore` and `palm check` compare an application error by its class and status."""

from contextlib import nullcontext

import pytest

import palm
from palm.testing import PalmMachine, explore
from tests.testing.server_check.conftest import check  # noqa: F401  # a fixture
from tests.testing.test_machine_setup import run_example

SEATS = """
import random, palm

class Seats(palm.RegisteredServer):
    @palm.rpc
    def book(self) -> None:
        if not self.store.put_if_absent("seat", self.message.id.encode()):
            if self.store.get("seat") != self.message.id.encode():
                raise palm.ApplicationError(f"taken {random.random()}", status=409, details=random.random())
            if %s:
                raise palm.ApplicationError("taken", status=410)
"""


class NoSeat(palm.ApplicationError):
    status = 409


class Theatre(palm.RegisteredServer):
    def book(self, payload):
        if payload == b"full":
            raise NoSeat("none left", details=self.message.id)
        return payload

    def claim(self, payload):
        is_first = self.store.put_if_absent("seat", b"")
        raise NoSeat(status=409 if is_first else 410)


@pytest.mark.parametrize(
    ("payload", "prediction", "passes"),
    [
        (b"full", NoSeat("another text"), True),
        (b"full", None, True),
        (b"full", NoSeat(status=410), False),
        (b"full", palm.ApplicationError(status=409), False),
        (b"full", b"full", False),
        (b"free", NoSeat(), False),
    ],
)
def test_machine_compares_an_answer_with_the_expected_one(payload, prediction, passes):
    class Machine(PalmMachine):
        server, route = Theatre, "theatre.book"

        def expected(self, payload):
            return prediction

    with nullcontext() if passes else pytest.raises(AssertionError, match=" gave "):
        run_example(Machine(), payload)


def test_explore_reports_an_answer_that_only_a_redelivery_gives():
    @explore
    def claims(sim):
        sim.serve(Theatre, instances=2)
        try:
            sim.client().call("theatre.claim", b"")
        except NoSeat as answer:
            if answer.status != 409:
                raise

    with pytest.raises(NoSeat) as raised:
        claims()
    assert raised.value.status == 410


@pytest.mark.long
@pytest.mark.parametrize("has_bug", [False, True])
def test_check_notices_a_new_status_but_not_a_new_text(check, tmp_path, has_bug):  # noqa: F811  # the fixture
    (tmp_path / "seats.py").write_text(SEATS % has_bug)
    done = check("seats.py", "--max-runs=40")
    assert done.returncode == has_bug, done.stdout + done.stderr
    assert ("status 410" in done.stdout) == has_bug
