"""Tests for the effects of the pytest plugin on any project that has PALM installed."""

from __future__ import annotations

from palm.sim import kernel


def test_palm_is_imported_without_rewriting_its_assertions():
    assert "@pytest_ar" in globals() and "@pytest_ar" not in vars(kernel)
