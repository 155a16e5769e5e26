"""Benchmarks start each other's modules by name, so only a slow run would otherwise notice that one has moved."""

from __future__ import annotations

import re

from bench.__main__ import MODULES
from bench.harness.table import ROOT

SOURCES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text(encoding="utf-8")
    for path in (ROOT / "bench").glob("*/*.py")
    if path.parent.name != "check"
}


def test_every_benchmark_is_listed() -> None:
    benchmarks = {module for module, source in SOURCES.items() if "\ndef measure(" in source}
    assert benchmarks == set(MODULES.values())


def test_functions_and_classes_that_are_started_by_name_exist() -> None:
    targets = {target for source in SOURCES.values() for target in re.findall(r'"(bench\.[\w.]+):(\w*)', source)}
    assert targets
    for module, name in targets:  # an f-string may complete the name
        assert re.search(rf"(?m)^(?:def |class )?{name}", SOURCES[module]), f"{module}:{name}"
