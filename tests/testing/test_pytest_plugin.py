"""Tests for the effects of the pytest plugin on any project that has PALM installed."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

import palm
from palm.sim import kernel
from palm.testing import Simulation


def test_palm_is_imported_without_rewriting_its_assertions():
    assert "@pytest_ar" in globals() and "@pytest_ar" not in vars(kernel)


class Lazy(palm.RegisteredServer):
    async def answer(self, payload: bytes) -> bytes:
        return import_module("rewritten_plugin").ANSWER


def test_two_instances_can_import_a_module_that_pytest_rewrites(tmp_path, monkeypatch):
    """httpx imports parts of anyio in this way. Writing their bytecode must not let the other instance run."""
    (tmp_path / "rewritten_plugin.py").write_text("ANSWER = b'yes'")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    pytest.register_assert_rewrite("rewritten_plugin")
    with Simulation(seed=1) as sim:
        sim.serve(Lazy, instances=2)
        assert list(sim.client().map([b""] * 4, "lazy.answer")) == [b"yes"] * 4
    assert "@pytest_ar" in vars(sys.modules.pop("rewritten_plugin"))
