"""The verdicts of a `ModelMachine`, the order of its final calls, and its reports."""

from __future__ import annotations

import ctypes
import socket
from itertools import permutations

import pytest
import redis
from hypothesis import Phase, given
from hypothesis import strategies as st
from hypothesis.stateful import rule

from palm.errors import HarnessError
from palm.testing import LostAnswer
from palm.testing.machine.short_values import shorten
from tests.support.users_project import command
from tests.testing.machine import model_servers as servers
from tests.testing.machine.test_model_machine import LATE_WRITE, PROJECT, Register, machine_with, read, run, write
from tests.testing.machine.test_search import search


class Sum(Register):
    def write(self, value):
        self.value = (self.value or 0) + value


@pytest.mark.parametrize("fault", [("kill", 0, 0), ("delay", 4, 0), ("pause", 8, 0)])
def test_run_that_was_killed_before_it_began_excuses_nothing(fault):
    machine = machine_with(server=servers.DoublingKv, model=Sum, repeats={"write"})
    with pytest.raises(AssertionError, match=r"read\(\) gave 2"):
        run(machine, [write(1, fault=fault)], lambda state: state.crash(0))


class Predicting:
    text = ""

    def save(self, text):
        self.text = text
        return servers.Item(text)

    def load(self, _):
        return servers.Item(self.text)


class Judging:
    def save(self, text, result):
        assert result.name == text
        self.text = text

    def load(self, _, result):
        assert result.name == self.text


class Careful:
    def save(self, text, result):
        if not isinstance(result, LostAnswer):
            Judging.save(self, text, result)


@pytest.mark.parametrize("saving", [Predicting, Judging, Careful])
@pytest.mark.parametrize("loading", [Predicting, Judging])
def test_final_reads_come_first_however_the_model_is_written(saving, loading):
    model = type("Model", (), {"text": "", "save": saving.save, "load": loading.load})
    machine = machine_with(server=servers.Notes, model=model, calls={"save": st.text(), "load": st.text()})
    for names in permutations(["save", "load"]):
        with pytest.raises(AssertionError, match=r"load\('y'\) gave Item\(name=''\)") as raised:
            run(machine, [(0, "save", "x", None)], closing=dict.fromkeys(names, "y"))
        assert "last answered" not in str(raised.value)


def test_judge_gets_the_simulation_and_the_history():
    def judge(self, sent, results):
        self.sim.run(1)
        self.seen = [(call.function, call.payload, call.has_answer, call.has_result) for call in self.palm_history]

    class Refusing(Register):
        def write(self, value):
            raise servers.Locked

    machine = machine_with(server=servers.LockedKv, model=Refusing, judge=judge)
    state = run(machine, [read(), write(1), write(2, fault=("delay", 35, 0))], closing={})
    assert state.seen == [
        ("read", {}, True, True),
        ("write", {"value": 1}, True, False),
        ("write", {"value": 2}, False, False),
    ]
    assert isinstance(state.palm_history[1].answer, servers.Locked) and state.sim is None


def test_report_of_a_second_run_names_at_most_once():
    with pytest.raises(AssertionError, match="the option `at_most_once=True`"):
        run(machine_with(), LATE_WRITE)


def test_failed_start_is_the_finding():
    with pytest.raises(AssertionError, match=r"^unstartable_kv\[0\] failed to start: .*on_start.*no schema"):
        run(machine_with(server=servers.UnstartableKv), [write(1)], closing={"read": {}})


@pytest.mark.parametrize("failures", [1, 3])
def test_instance_whose_start_a_fault_has_failed_is_restarted(failures):
    class TakesALock(servers.Kv):
        def on_start(self):
            if not redis.Redis(host="cache").set("migrating", "", nx=True, ex=10 * failures):
                raise servers.Deadlock

    machine = machine_with(server=TakesALock, instances=1, palm_setup=lambda _, sim: sim.redis("redis://cache"))
    assert all(call.has_result for call in run(machine, [write(1)], lambda state: state.restart(0)).palm_history)


@pytest.mark.parametrize("own", [{}, {"idle": rule()(lambda self: None)}])
def test_real_service_is_inconclusive_unless_accepted(monkeypatch, own):
    with socket.create_server(("127.0.0.1", 0)) as service:
        port = service.getsockname()[1]
        monkeypatch.setenv("REAL_PORT", str(port))
        machine = machine_with(server=servers.RealSocketKv, **own)
        message = rf'inconclusive: .*127.0.0.1:{port}.*`palm_allow_blind = \["real-service"\]`'
        with pytest.raises(HarnessError, match=message):
            run(machine, [])
        with pytest.raises(HarnessError, match=message):
            search(machine, phases=[Phase.generate])
        run(machine_with(server=servers.RealSocketKv, palm_allow_blind=["real-service"]), [])


def test_write_from_c_on_any_path_makes_a_search_inconclusive_unless_accepted():
    class WritesFromC(servers.Kv):
        def write(self, value: int) -> None:
            if value:  # not in the first example
                libc = ctypes.CDLL(None)
                descriptor = libc.creat(b"backup", 0o600)
                libc.write(descriptor, b"%d" % value, 1)
                libc.close(descriptor)
            super().write(value)

    attributes = {"server": WritesFromC, "faults": ["delay"], "palm_sweep": False, "palm_setup": lambda *_: None}
    with pytest.raises(HarnessError, match=r'inconclusive: .*backup.*`palm_allow_blind = \["unseen-writes"\]`'):
        search(machine_with(**attributes), max_examples=5)
    assert " in 5 examples" in search(machine_with(**attributes, palm_allow_blind=["unseen-writes"]), max_examples=5)


@given(st.integers(0, 200), st.integers(0, 200))
def test_shortened_values_show_where_they_differ(before, after):
    texts = [f"{'a' * before}{middle}{'b' * after}" for middle in "XY"]
    first, second = (shorten(text, texts, 24) for text in texts)
    assert "X" in first and "Y" in second and len(first) < 50


def test_table_has_every_argument_in_the_order_of_the_signature():
    class Empty:
        def deposit(self, account, amount, result):
            raise servers.Locked

    machine = machine_with(server=servers.Accounts, model=Empty, calls={"deposit": st.just({})})
    with pytest.raises(AssertionError, match=r"  deposit\(account='a{12}\.\.\.a{7}', amount=5\)"):
        run(machine, [(0, "deposit", {"amount": 5, "account": "a" * 99}, None)], closing={})


def test_failure_has_a_page_but_no_scenario(tmp_path):
    (tmp_path / "test_counter.py").write_text(PROJECT)
    output = command(tmp_path, "pytest test_counter.py::TestMachine").stdout
    assert "report: " in output and "palm simulate" not in output, output
    assert [file.suffix for file in (tmp_path / "scenarios/found").iterdir()] == [".html"]
