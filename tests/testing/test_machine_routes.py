"""`PalmMachine` accepts a route of several stages, and injects its faults into the stage of its `server`."""

from __future__ import annotations

import pytest

import palm
from palm.testing import PalmMachine
from palm.testing.machine.palm_machine import MIN_FAILURES


class Tested(palm.RegisteredServer):
    __test__ = False

    def add(self, payload):
        return payload + b"t"


class Other(palm.RegisteredServer):
    def add(self, payload):
        return payload + b"o"

    def fail(self, payload):
        raise KeyError("no")


def crash_after_sending(stages, result, count=1):
    class Machine(PalmMachine):
        server, route, may_raise = Tested, stages, {KeyError}

        def palm_setup(self, sim):
            sim.serve(Other)

        def expected(self, payload):
            return result

    machine = Machine()
    machine.begin(seed=1)
    machine.send(messages=[b""] * count)
    machine.crash(index=0)
    machine.teardown()
    return machine


@pytest.mark.parametrize(
    ("stages", "result"),
    [(["own.add", "other.add"], b"to"), (("other.add", "own.add"), b"ot"), (["own.add", "own.add"], b"tt")],
)
def test_server_gets_the_name_that_the_set_up_left(stages, result):
    machine = crash_after_sending(stages, result)
    assert machine.names == ["own[0]", "own[1]"] and machine.sent[0].job.ledger.delivered == 1
    with pytest.raises(AssertionError, match="gave"):
        crash_after_sending(stages, b"t")


def test_machine_fails_if_no_message_passes_the_last_stage():
    with pytest.raises(AssertionError, match="no message had a result.*other.fail raised KeyError"):
        crash_after_sending(["own.add", "other.fail"], None, MIN_FAILURES)


def test_missing_stage_is_named():
    with pytest.raises(palm.errors.PalmError, match="absent"):
        crash_after_sending(["absent.add", "tested.add"], b"")
