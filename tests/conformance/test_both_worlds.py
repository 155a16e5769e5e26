"""The functions in worlds/ordinary.py give the same results in both worlds, except as the manual's table says."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

FILE = Path(__file__).with_name("worlds") / "ordinary.yaml"
MANUAL = Path(__file__).parents[2] / "docs/both-worlds.md"

ACCEPTED = {
    "thread_local_of_on_start in coroutine": "`threading.local` in a coroutine",
    "is_main_thread in plain": "`threading.main_thread()`",
    "thread_is_listed in plain": "`threading.enumerate()`",
    "own_process in plain": "`psutil.Process()`",
    "redis_expiry_event in plain": "Redis's expiry events",
    "mail_with_xoauth2 in plain": "SMTP login with XOAUTH2",
    "mail_with_certifi in plain": "mail clients that trust only certifi",
    "secure_cookie in plain": "`Secure` cookies",
    "redis_json in plain": "Redis JSON",
    "mail_chooses_tls_by_port in plain": "code that chooses TLS by the port 465",
}
"""The first cell of the manual's row for each difference."""

DEPENDS_ON_INSTALLATION = {"redis_json in plain"}


def outcomes_of(result):
    assert result.verdict is Verdict.HOLDS, result.checks
    return json.loads(result.history.results["main"][0])


def test_only_the_documented_functions_differ():
    require("redis")
    simulated = outcomes_of(run(load(FILE), 1))
    with cheap_processes():
        real = outcomes_of(run_real(load(FILE), str(FILE), 1, command=COMMAND))
    differences = {name: (simulated[name], real[name]) for name in real if simulated[name] != real[name]}
    assert {name: outcomes for name, outcomes in differences.items() if name not in ACCEPTED} == {}
    assert ACCEPTED.keys() - differences.keys() <= DEPENDS_ON_INSTALLATION, "remove the row from the manual"
    # A mistake in a function would otherwise count as agreement.
    errors = {outcome for name, outcome in real.items() if outcome.endswith("Error") and name not in ACCEPTED}
    assert errors == {"ProgrammingError"}
    assert real["response_headers in plain"] == "(['today'], ['bank'])"


def test_manual_has_one_row_for_each_difference():
    section = MANUAL.read_text().partition("## Differences between the worlds")[2].partition("\n## ")[0]
    _heading, _rule, *rows = re.findall(r"^\| (.+?) \|", section, re.MULTILINE)
    assert rows == list(ACCEPTED.values())


DATES = """
import palm
from palm.testing import simulate
{before}

class Calendar(palm.RegisteredServer):
    def years(self, _) -> list[int]:
        import arrow, pendulum
        moments = arrow.now(), arrow.utcnow(), arrow.get(), pendulum.now(), pendulum.today(), pendulum.Date.today()
        return [moment.year for moment in (*moments, pendulum.parse("12:00"))]

with simulate(Calendar) as sim:
    print(set(sim.client().call("calendar.years", b"", returns=list[int])))
"""


@pytest.mark.parametrize("before", ["import arrow, pendulum", ""], ids=["imported before", "imported inside"])
def test_arrow_and_pendulum_read_the_simulated_clock(before, tmp_path):
    (script := tmp_path / "dates.py").write_text(DATES.format(before=before))
    assert subprocess.run([sys.executable, script], capture_output=True, text=True, check=True).stdout == "{2023}\n"
