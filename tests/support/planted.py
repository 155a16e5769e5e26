"""The planted bugs of `scenarios/planted/`."""

from contextlib import AbstractContextManager
from pathlib import Path

from palm.lab.planted import bugs_in

PLANTED = bugs_in(Path(__file__).parents[2] / "scenarios")


def planted(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the named bug for the duration of the block."""
    [bug] = [bug for bug in PLANTED if bug.name == name]
    return bug.applied()
