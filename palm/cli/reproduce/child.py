"""The process of a reproduction, which loads the user's code under the guard of `palm check`.

`palm.testing.reproduction.child_process` starts it with the paths of the request, the report and the stack.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import pdb
import resource
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from palm.cli.guarded_loading import load_servers
from palm.cli.loading import program_of
from palm.cli.output import print_text
from palm.errors import PalmError, Snooze
from palm.process.parent import end_with_parent
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.search.blind_spots import CAUSES
from palm.sim.user_code import sandbox
from palm.sim.user_code.unsupported.refused_calls import refused_in
from palm.sim.user_code.user_files import describe_error
from palm.testing.project.guard import Guard
from palm.testing.project.setup_function import SetupConnections
from palm.testing.reproduction.child_process import MAX_CPU_S
from palm.testing.reproduction.simulated_run import SimulatedRun
from palm.testing.reproduction.values import Event, Message, Project
from palm.testing.simulate import Simulation


def main(request: str, events_path: str, stack_path: str) -> None:
    end_with_parent()
    project, message, debugs = msgspec.json.decode(Path(request).read_bytes(), type=tuple[Project, Message, bool])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]  # nothing has replaced it yet
    sys.unraisablehook = lambda error: None  # the finalizers of killed instances, which would never run
    logging.getLogger("palm").setLevel(logging.CRITICAL)  # its log would repeat the traceback
    with open(events_path, "wb", buffering=0) as events, open(stack_path, "wb") as stack:

        def report(event: Event) -> None:
            events.write(msgspec.json.encode(event) + b"\n")

        faulthandler.enable(stack, all_threads=False)
        faulthandler.register(signal.SIGPROF, stack, all_threads=False, chain=True)
        try:
            _run(project, message, debugs, report)
        except (Exception, SystemExit) as error:  # an error of the set-up must not look like a crash of the function
            report(Event("problem", str(error) if isinstance(error, PalmError) else describe_error(error)))


def _run(project: Project, message: Message, debugs: bool, report: Callable[[Event], None]) -> None:
    programs = [program_of(target, ()) for target in project.servers]
    guard = Guard()
    servers, setup = load_servers(programs, project.setup, guard, as_deployed=True)
    for refusal in dict.fromkeys(guard.refusals):
        print(f"warning: the import continued after an error that production may not have: {refusal}")
    SetupConnections().close()
    with Simulation(allow_blind=CAUSES) as sim, guard.serving(sim):
        sim.file_reads.are_steps = True
        run = SimulatedRun(sim, message, report, print_text)
        run.start_servers(servers, setup)
        if debugs:
            _debug_exceptions()
        else:
            signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
        failure = run.finish()
        for refused in (*guard.refusals, *refused_in(sim.cluster.world.kernel)):
            report(Event("refused", str(refused)))
        for effect in sim.real_io.found.values():
            if effect.is_external:
                print(f"warning: a server reached outside the simulation: {effect.text}")
        report(Event("ended", failure=failure))


def _debug_exceptions() -> None:
    """Open pdb at the point where the runtime receives the exception of any kind of function or middleware."""
    describe = Outcomes.exception_failure

    def debug_first(self: Outcomes, name: str, error: BaseException, *args: Any, **options: Any) -> Any:
        if error.__traceback__ is not None and not isinstance(error, Snooze):
            with sandbox.entered(None):
                print(describe_error(error))
                pdb.post_mortem(error.__traceback__)
        return describe(self, name, error, *args, **options)

    Outcomes.exception_failure = debug_first  # type: ignore[method-assign]  # production should not pay for a hook


if __name__ == "__main__":
    main(*sys.argv[1:])
    os._exit(0)  # a thread that the import has started must not hold up the verdict
