"""`PalmMachine` sends `palm_headers` with its jobs."""

import pytest

import palm
from palm.testing import PalmMachine
from palm.testing.machine.palm_machine import MIN_FAILURES


class Club(palm.RegisteredServer):
    def log_in(self, name: str) -> str:
        return f"token of {name}"

    def enter(self, message: bytes) -> str:
        return self.message.headers["token"]


class Guest(PalmMachine):
    server, route = Club, "club.enter"
    headers = "the subclass's own"

    def judge(self, sent, results):
        self.results = results


def log_in(self):
    return {"token": self.client.call("club.log_in", "ann", returns=str)}


async def log_in_async(self):
    return {"token": await self.sim.async_client().call("club.log_in", "ann", returns=str)}


@pytest.mark.parametrize("headers", [{"token": "token of ann"}, log_in, log_in_async])
def test_jobs_have_the_headers(headers):
    machine = type("Member", (Guest,), {"palm_headers": headers})()
    machine.begin(0)
    machine.send([b""])
    machine.teardown()
    assert machine.results == [[b"token of ann"]]


def test_login_does_not_hide_that_every_message_is_refused():
    class Mistaken(Guest):
        def palm_headers(self):
            return {"Token": log_in(self)["token"]}

    machine = Mistaken()
    machine.begin(0)
    machine.crash(0)
    machine.send([b""] * MIN_FAILURES)
    with pytest.raises(AssertionError, match="no message had a result.*KeyError"):
        machine.teardown()
