"""Tools for testing your servers in a simulated cluster. Most tests need only the `explore` decorator.

`ModelMachine`, `PalmMachine`, `check_reduction` and the strategies need Hypothesis. To get Hypothesis, install PALM
with its optional `testing` extra.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from palm.sim.linearizable import Operation, linearizable
from palm.sim.rollout import Rollout
from palm.testing.explorer.decorator import explore
from palm.testing.faults import Crash, Cut, Freeze, RegistryDown, inject_faults
from palm.testing.harness import Harness
from palm.testing.reduction import check_reduction
from palm.testing.reproduction.child_process import reproduce
from palm.testing.rules import ledger_is_exact, nothing_is_open
from palm.testing.simulate import Link, Simulation, simulate
from palm.testing.weak_tests import WeakTestWarning
from palm.testing.web.server import WebServer

if TYPE_CHECKING:
    from palm.testing.machine import LostAnswer, ModelMachine, PalmMachine, result_of
    from palm.testing.strategies import fault_scripts, payloads, topologies

__all__ = [
    "Crash",
    "Cut",
    "Freeze",
    "Harness",
    "Link",
    "LostAnswer",
    "ModelMachine",
    "Operation",
    "PalmMachine",
    "RegistryDown",
    "Rollout",
    "Simulation",
    "WeakTestWarning",
    "WebServer",
    "check_reduction",
    "explore",
    "fault_scripts",
    "inject_faults",
    "ledger_is_exact",
    "linearizable",
    "nothing_is_open",
    "payloads",
    "reproduce",
    "result_of",
    "simulate",
    "topologies",
]

_HYPOTHESIS_EXPORTS = {
    "LostAnswer": "machine",
    "ModelMachine": "machine",
    "PalmMachine": "machine",
    "result_of": "machine",
    "fault_scripts": "strategies",
    "payloads": "strategies",
    "topologies": "strategies",
}


def __getattr__(name: str) -> Any:  # imports the names that need Hypothesis on first use
    if name in _HYPOTHESIS_EXPORTS:
        return getattr(import_module(f"{__name__}.{_HYPOTHESIS_EXPORTS[name]}"), name)
    if name == "DjangoCheckRunner":  # which needs Django and its settings, and so is not in `__all__`
        return import_module(f"{__name__}.suite_check.django_runner").DjangoCheckRunner
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
