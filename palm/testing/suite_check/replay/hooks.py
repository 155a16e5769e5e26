"""Installs the hooks that a replay can do without, and keeps their failures for the report."""

from __future__ import annotations

from collections.abc import Mapping

from palm.sim.libraries.wrappers import describe_failed_hook
from palm.sim.user_code.patching.imports import Hook, when_imported

failed_hooks: list[str] = []


def install_hooks(hooks: Mapping[str, Hook]) -> None:
    when_imported(hooks, lambda module, error: failed_hooks.append(describe_failed_hook(module, error)))
