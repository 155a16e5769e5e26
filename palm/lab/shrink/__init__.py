"""Shrinks a failing run to a minimal scenario that fails in the same way."""

from palm.lab.shrink.candidates import Target, Trials, failed_targets
from palm.lab.shrink.finding import Finding, find
from palm.lab.shrink.search import Shrunk, shrink

__all__ = ["Finding", "Shrunk", "Target", "Trials", "failed_targets", "find", "shrink"]
