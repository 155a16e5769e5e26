"""Estimates the required runs that have not been planned in detail, from the operations of the functions' calls.

A budget that is too small wastes a whole check, so these numbers are at the upper end of what servers need.
"""

from __future__ import annotations

from collections.abc import Iterable

from palm.testing.server_check.workloads.probing import Prober
from palm.testing.server_check.workloads.ranking import Ranked

SERIAL_RUNS = 4
"""The runs that a workload needs before its first delay or fault."""
FAULTS_PER_WRITE = 4
USUAL_OPERATIONS = 4
"""The size of a function that has not been seen to write, and may do more in another state."""
PROBES_PER_FUNCTION = 4
RACES_WITH_ITSELF = 3
CASES_PER_FUNCTION = 2
"""How many paths through a function the states usually reveal."""


class Estimate:
    """The work that is left at one moment of a check. `prober` is None during a replay."""

    def __init__(self, prober: Prober | None) -> None:
        self._prober = prober
        self._cases = prober.catalog.cases if prober else []

    def runs_of(self, item: Ranked) -> int:
        """Return the required runs of a workload that has not started."""
        functions = [call.function for call in set(item.workload.calls)]
        return self._runs_of_faults(functions[0]) if item.has_faults else self._runs_of_race(functions)

    def undiscovered_runs(self) -> int:
        """Return the runs that try the remaining states and saved calls, and those of the workloads that they add."""
        prober = self._prober
        if prober is None or prober.is_finished:
            return 0
        functions = prober.catalog.subject.signatures.keys() - prober.catalog.callers.keys()
        probed = functions - prober.exhausted_functions()
        runs = PROBES_PER_FUNCTION * (len(prober.states) * len(probed) + len(prober.saved_calls))
        checked = prober.catalog.selected_with_callers()
        for function in probed:
            paths = sum(case.rival is None for case in prober.catalog.cases_of(function))
            new_paths = max(1, CASES_PER_FUNCTION - paths) if prober.states else 0
            new_paths += sum(saved.call.function == function for saved in prober.saved_calls)
            if function in checked:
                rivals = [function] * RACES_WITH_ITSELF + list(functions - {function})
                runs += new_paths * self._runs_of_faults(function)
            else:
                rivals = list(functions & checked)
            runs += new_paths * sum(self._runs_of_race([function, rival]) for rival in rivals)
        return runs

    def _runs_of_race(self, functions: Iterable[str]) -> int:
        return SERIAL_RUNS + sum(1 + self._size_of(function)[0] for function in functions)

    def _runs_of_faults(self, function: str) -> int:
        return SERIAL_RUNS + FAULTS_PER_WRITE * self._size_of(function)[1]

    def _size_of(self, function: str) -> tuple[int, int]:
        """Return the most operations and writes that a call has made, counting each place in the code once."""
        cases = [case for case in self._cases if case.function == function]
        sizes = [] if any(case.changes_state for case in cases) else [(USUAL_OPERATIONS, 1)]
        for case in cases:
            places = {(step.stack, step.writes) for step in case.trial.effects}
            sizes.append((len(places), sum(writes for _, writes in places)))
        return max(sizes)
