"""Plants four bugs in examples/testing/tickets, and runs each method of testing on the result.

`python -m tests.testing.ticket_bugs` prints the table of docs/performance.md, with this machine's CPU times.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/testing/tickets"
MAX_RUN_S = 1_100


class Bug(NamedTuple):
    """A replacement in tickets.py, the assertion that it breaks, and the function that `palm check` must blame."""

    old: str
    new: str
    symptom: str
    function: str


_ENQUEUE = 'self.enqueue("tickets.charge", order.id'
_NEXT_LINE = "\n" + " " * 12
NO_BUG = "No bug"
BUGS = {
    "No row lock": Bug("FROM hall FOR UPDATE", "FROM hall", "a seat was sold twice", "order"),
    "Enqueue after the commit": Bug(
        f"{_ENQUEUE}, connection=db){_NEXT_LINE}db.commit()",
        f"db.commit(){_NEXT_LINE}{_ENQUEUE})",
        "an order was not charged",
        "order",
    ),
    "New idempotency key in each try": Bug(
        '"Idempotency-Key": order_id', '"Idempotency-Key": os.urandom(16).hex()', "an order was charged twice", "charge"
    ),
    "Payout booked twice": Bug("ids = [", f"db.commit(){_NEXT_LINE}ids = [", "the payouts differ", "pay_out"),
}
_POST = 'self.session.post(f"{BANK_URL}/charges", json=charge, headers=headers, timeout=5).raise_for_status()'
_IMPATIENT_POST = _POST.replace("timeout=5", "timeout=2")
_TRY = f"try:{_NEXT_LINE}{{}}\n        except {{}}:{_NEXT_LINE}{{}}"
BUGS_BY_FAULT = {
    "delay": Bug(_POST, _TRY.format(_IMPATIENT_POST, "requests.Timeout", "return"), "the payouts differ", "charge"),
    "refuse": Bug(_POST, _TRY.format(_POST, "requests.ConnectionError", "pass"), "an order was not charged", "charge"),
}
"""Bugs that no kill finds, by the kind of fault with which `palm simulate --explore` finds them."""
_ORDER = '{"id": "ann", "seats": 2}'
COMMANDS = {
    "Plain test": "pytest test_tickets.py::test_a_day_and_a_night",
    "Scenario": "palm simulate bad-day.yaml",
    "`palm simulate --explore`": "palm simulate quiet-day.yaml --explore",
    "Model": "pytest test_tickets.py::TestModel --hypothesis-seed=0",
    "`explore`": "pytest test_tickets.py::test_a_fault_at_any_step",
    "`PalmMachine`": "pytest test_tickets.py::test_any_sequence_of_faults --hypothesis-seed=0",
    "`palm check`": f"palm check tickets.py --setup ticket_fixtures:prepare --only-required --call order '{_ORDER}'",
}


def plant(bug: Bug | None, folder: Path) -> None:
    """Copy the example into the folder, with the bug."""
    shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = long\naddopts = -q -p no:anyio -p no:django\n")
    if bug is not None:
        source = (folder / "tickets.py").read_text()
        assert source.count(bug.old) == 1, f"the example no longer has {bug.old!r}"
        (folder / "tickets.py").write_text(source.replace(bug.old, bug.new))


def verdict_of(method: str, bug: Bug | None, folder: Path) -> str:
    """Return the table's word for what a method reports. A failure that the bug does not explain is an error."""
    plant(bug, folder)
    command = [sys.executable, "-m", *shlex.split(COMMANDS[method])]
    run = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=MAX_RUN_S)
    output = run.stdout + run.stderr
    (folder / "output.txt").write_text(output)
    assert "1 skipped" not in output, output
    if bug is None:
        assert run.returncode == 0 and "question:" not in output and "not checked" not in output, output
        return "passes"
    if run.returncode == 0:
        return "asks" if re.search(rf"^question: .*\b{bug.function}\b", output, re.MULTILINE) else "misses"
    model_verdicts = "which no order of the calls explains|failed (before any fault|after only a short delay)"
    blames = rf"^error: .*\b{bug.function}\b|\b{bug.function}\(.* ({model_verdicts})"
    assert re.search(rf"AssertionError: {bug.symptom}|{blames}", output, re.MULTILINE), output
    return "**finds**"


def main() -> None:
    _print_row("Bug", *COMMANDS)
    _print_row(*["---"] * (1 + len(COMMANDS)))
    for name in (*BUGS, NO_BUG):
        _print_row(name, *(_timed_verdict(method, BUGS.get(name)) for method in COMMANDS))


def _timed_verdict(method: str, bug: Bug | None) -> str:
    with tempfile.TemporaryDirectory() as folder:
        began = _cpu_of_children_s()
        verdict = verdict_of(method, bug, Path(folder))
        return f"{verdict}, {_cpu_of_children_s() - began:.0f} s"


def _cpu_of_children_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
