"""A sampling profiler that tells PALM's CPU time from the simulator's, since both run in one process."""

from __future__ import annotations

import gc
import resource
import signal
from collections import defaultdict
from collections.abc import Callable
from itertools import takewhile
from traceback import walk_stack
from types import FrameType

INTERVAL_S = 0.01
SIMULATOR = ("palm.sim", "palm.testing", "palm.scenario", "palm.fake_etcd")
CLIENT = ("palm.core.client", "palm.runtime.client", "palm.messaging", "palm.named_jobs", "palm.direct.client")


class CpuProfile:
    """Charges each sample to the innermost function of `palm`, so that a library's time counts for its caller.

    Attributes:
        parts: CPU seconds of the `simulator`, of PALM's `client` code, and of the `rest` of PALM. Garbage collection
            is apart, as `gc`, because it visits the objects of all simulated processes.
        functions: CPU seconds of each function.
    """

    def __init__(self, after_sample: Callable[[], None]) -> None:
        self.parts: dict[str, float] = dict.fromkeys(("simulator", "client", "rest", "gc"), 0.0)
        self.functions: defaultdict[str, float] = defaultdict(float)
        self._after_sample = after_sample
        self._sampled_at = self._collection_began_at = used_cpu_s()

    def start(self) -> None:
        gc.callbacks.append(self._on_collection)
        signal.signal(signal.SIGPROF, self._on_sample)
        signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)

    def costliest(self, count: int) -> dict[str, float]:
        names = sorted(self.functions, key=self.functions.__getitem__, reverse=True)
        return {name: round(self.functions[name], 2) for name in names[:count]}

    def _on_collection(self, phase: str, info: object) -> None:
        if phase == "start":
            self._collection_began_at = used_cpu_s()
            return
        seconds = used_cpu_s() - self._collection_began_at
        self.parts["gc"] += seconds
        self._sampled_at += seconds

    def _on_sample(self, number: int, frame: FrameType | None) -> None:
        stack = [f"{outer.f_globals.get('__name__')}:{outer.f_code.co_qualname}" for outer, _ in walk_stack(frame)]
        if any(name.startswith(__name__) for name in stack):
            return  # a collection has just ended, and its time has not been subtracted yet
        stack = [name for name in stack if name.startswith("palm.")]
        now = used_cpu_s()
        seconds, self._sampled_at = now - self._sampled_at, now
        if stack:
            self.functions[stack[0]] += seconds
            self.parts[_part_of(stack)] += seconds
        self._after_sample()


def used_cpu_s() -> float:
    """Return this process's CPU time. Inside a simulated process, `time.process_time` would be simulated."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def _part_of(stack: list[str]) -> str:
    # The frames above the simulator's are those of the program that is waiting for simulated time to pass.
    own = list(takewhile(lambda name: not name.startswith(SIMULATOR), stack))
    if not own:
        return "simulator"
    return "client" if any(name.startswith(CLIENT) for name in own) else "rest"
