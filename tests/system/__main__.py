"""Replays the case that a failed test printed: `python -m tests.system 'Case(...)'`."""

from __future__ import annotations

import sys

from palm.sim.history import Entry, EntryKind
from tests.system import case, runner

PRINTED_KINDS = {
    kind for kind in EntryKind if kind.value not in ("sent", "delivered", "answered", "led", "watch-event")
}


def main(text: str) -> int:
    wanted = eval(text, vars(case))  # safe, because the text comes from the caller's own shell
    entries: list[Entry] = []
    verdict, code = "", 0
    try:
        verdict = f"holds; trace {runner.run_case(wanted, lambda sim: entries.extend(sim.cluster.recorder.entries))}"
    except Exception as error:  # any error in the case is the result
        verdict, code = f"broken: {type(error).__name__}: {error}", 1
    for entry in entries:
        if entry.kind in PRINTED_KINDS:
            message = f"message {entry.sequence}, attempt {entry.attempt}" if entry.sequence >= 0 else ""
            print(f"{entry.at / 1e9:9.4f} s  {entry.kind.value:14} {entry.instance:12} {message} {entry.detail}")
    print(verdict)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
