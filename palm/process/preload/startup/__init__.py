"""A folder for a template's PYTHONPATH. `python server.py run` loads the program before PALM gets control."""

from __future__ import annotations

import os
from dataclasses import replace

from palm.process.launch import Launch


def with_early_seed_watch(launch: Launch) -> Launch:
    """Return a command that runs this folder's `sitecustomize` first."""
    path = os.path.dirname(os.path.abspath(__file__))
    if "PYTHONPATH" in launch.environment:
        path += os.pathsep + launch.environment["PYTHONPATH"]
    return replace(launch, environment={**launch.environment, "PYTHONPATH": path.removesuffix(os.pathsep)})
