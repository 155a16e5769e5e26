"""A plain simulation or a `PalmMachine` is inconclusive if a server has reached a real service, and only then."""

from __future__ import annotations

import _socket
import logging
import logging.handlers
import os
import socket
import sys
import threading
from contextlib import ExitStack, closing

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

import palm
from palm.errors import BadRequest, HarnessError
from palm.sim.user_code.environment import outside_user_code
from palm.testing import PalmMachine, Simulation, notes, simulate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="descriptors are only watched on Linux")
pytest_plugins = ["pytester"]


def calling(function):
    class Calls(palm.RegisteredServer):
        def run(self, number: int) -> int:
            function()
            return number

    return Calls


def machine_for(function, **attributes):
    own = {"server": calling(function), "route": "calls.run", "payload": st.integers(0, 3), "__module__": __name__}
    return type("Machine", (PalmMachine,), own | attributes)


def run_simulation(function, **options):
    with simulate(calling(function), **options) as sim:
        assert list(sim.client().map([1, 1], "calls.run")) == [b"1", b"1"]


def run_machine(function, **options):
    state = machine_for(function, **{f"palm_{name}": value for name, value in options.items()})()
    state.begin(0)
    state.send([1, 1])
    state.teardown()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def listener(stack):
    return stack.enter_context(socket.create_server(("127.0.0.1", 0)))


@pytest.fixture
def ends(stack, listener):
    """Both ends of a connection that is older than the simulation."""
    return stack.enter_context(socket.create_connection(listener.getsockname())), stack.enter_context(
        listener.accept()[0]
    )


@pytest.fixture
def connect_from_c(listener):
    def connect():
        with closing(_socket.socket()) as raw:
            raw.connect(listener.getsockname())

    return connect


@pytest.fixture(params=["new", "earlier", "earlier from C"])
def reach(request, connect_from_c, ends):
    def ask_from_c():
        with outside_user_code():
            os.write(ends[0].fileno(), b"?")
            os.write(ends[1].fileno(), os.read(ends[1].fileno(), 1))

    return {"new": connect_from_c, "earlier": lambda: ends[0].sendall(b"x"), "earlier from C": ask_from_c}[
        request.param
    ]


@pytest.mark.parametrize(("run", "setting"), [(run_simulation, "allow_blind="), (run_machine, "palm_allow_blind = ")])
def test_real_service_is_inconclusive_unless_it_is_accepted(run, setting, reach):
    with pytest.raises(HarnessError, match=rf'inconclusive: .*real connection to 127.*`{setting}\["real-service"\]`'):
        run(reach)
    with pytest.raises(HarnessError, match="inconclusive"):
        run(reach, allow_blind=["unseen-writes"])
    run(reach, allow_blind=["real-service"])


@pytest.mark.parametrize("run", [run_simulation, run_machine])
@pytest.mark.parametrize("causes", ["real-service", ["real"], True])
def test_unknown_cause_is_refused(run, causes):
    with pytest.raises(BadRequest, match="allow_blind must be a list of causes"):
        run(int, allow_blind=causes)


def test_failure_of_the_test_is_not_replaced(connect_from_c):
    with pytest.raises(ZeroDivisionError), Simulation() as sim:
        sim.serve(calling(connect_from_c))
        1 / sim.client().call("calls.run", 0, returns=int)
    assert "a server reached outside the simulation" in notes.take_notes()[0]


def test_failure_of_a_rule_or_a_judge_is_not_replaced(connect_from_c):
    def divide(self, *_):
        1 / self.client.call("calls.run", 0, returns=int)

    state = machine_for(connect_from_c, judge=divide)()
    state.begin(0)
    with pytest.raises(ZeroDivisionError):
        state.teardown()
    state = machine_for(connect_from_c)()
    state.begin(0)
    with pytest.raises(ZeroDivisionError):
        try:
            divide(state)
        finally:  # as Hypothesis does
            state.teardown()


def test_write_from_c_is_inconclusive_only_in_a_search(tmp_path):
    """Hypothesis would call the test flaky if only the first example noticed the write."""
    pyarrow = pytest.importorskip("pyarrow")

    def write():
        with pyarrow.OSFile("out.bin", "ab") as file:
            file.write(b"rope")

    machine = machine_for(write, palm_setup=lambda *_: None)
    with pytest.raises(HarnessError, match=r'out.bin.*`palm_allow_blind = \["unseen-writes"\]`'):
        run_state_machine_as_test(
            machine, settings=settings(machine.TestCase.settings, database=None, phases=[Phase.generate])
        )
    run_machine(write, setup=lambda *_: None, allow_blind=["unseen-writes"])
    run_machine(write, setup=lambda *_: None, strict=False)
    with open(tmp_path / "out.csv", "wb", buffering=0) as file:
        run_simulation(lambda: file.write(b"rope"))


def test_fixtures_fail_the_test_itself_and_name_their_setting(pytester, listener):
    pytester.makepyfile(f"""
        import _socket, palm

        class Calls(palm.RegisteredServer):
            def run(self, payload):
                raw = _socket.socket()
                raw.connect({listener.getsockname()})
                raw.close()

        def test_sim(sim):
            sim.serve(Calls)
            list(sim.client().map([b""], "calls.run"))

        def test_palm_sim(palm_sim):
            list(palm_sim(Calls).client().map([b""], "calls.run"))

        def test_accepted(sim, palm_sim):
            sim.allow_blind = ["real-service"]
            test_sim(sim)
            list(palm_sim(Calls, allow_blind=["real-service"]).client().map([b""], "calls.run"))
    """)
    result = pytester.runpytest_subprocess("--palm-seeds=1")
    result.assert_outcomes(failed=2, passed=1)
    result.stdout.fnmatch_lines(["E *set `sim.allow_blind = *", "E *set `allow_blind=*"])


def handler_of(kind, folder, listener, stack):
    if kind == "socket":
        handler = logging.handlers.SocketHandler(*listener.getsockname())
        handler.createSocket()
    elif kind == "syslog":
        daemon = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        daemon.bind(str(folder / "syslog"))
        handler = logging.handlers.SysLogHandler(str(folder / "syslog"))
    elif kind == "stream":
        handler = logging.StreamHandler(stack.enter_context(open(folder / "events.txt", "w")))  # noqa: SIM115  # closed
    else:
        handler = logging.FileHandler(folder / "events.jsonl")
    return stack.enter_context(closing(handler))


@pytest.mark.parametrize("kind", ["socket", "syslog", "stream", "file"])
def test_logging_is_not_an_effect(kind, tmp_path, listener, stack):
    logger = logging.Logger("shop")
    logger.addHandler(handler_of(kind, tmp_path, listener, stack))
    run_machine(lambda: logger.error("sold"))


def test_rotated_log_in_the_folder_of_a_machine_is_not_an_effect(stack):
    logger = logging.Logger("shop")

    def setup(self, sim):
        handler = logging.handlers.RotatingFileHandler("events.txt", maxBytes=1, backupCount=2)
        logger.addHandler(stack.enter_context(closing(handler)))

    run_machine(lambda: [logger.error("sold") for _ in range(2)], setup=setup)


@pytest.mark.parametrize("activity", ["exchange", "connect", "push"])
def test_sockets_of_a_real_thread_are_not_blamed_on_a_server(activity, listener, ends, stack):
    """The thread acts exactly while the server's function runs, as that of a debugger or an exporter may."""

    def act():
        if activity == "exchange":
            ends[0].sendall(b"?")
            ends[1].sendall(ends[1].recv(1))
        elif activity == "connect":
            stack.enter_context(socket.create_connection(listener.getsockname()))
            stack.enter_context(listener.accept()[0])
        else:
            os.write(ends[1].fileno(), b"!")

    def wait_for_thread():
        with outside_user_code():
            thread = threading.Thread(target=act)
            thread.start()
            thread.join()

    run_simulation(wait_for_thread)
