"""The import hook of the sandbox."""

import sys
from contextlib import suppress
from importlib.machinery import EXTENSION_SUFFIXES

from palm.sim.user_code.patching.imports import Imports


def test_an_extension_is_recognized_behind_another_hook(tmp_path, monkeypatch):
    (tmp_path / f"native{EXTENSION_SUFFIXES[0]}").touch()
    loads = []
    outer = Imports((), None, loads.append, None)
    inner = Imports((), None, lambda load: load(), None)
    monkeypatch.setattr(sys, "meta_path", [outer, inner, *sys.meta_path])
    spec = outer.find_spec("native", [str(tmp_path)])
    with suppress(IndexError):  # the outer hook only records the load, so no module results
        spec.loader.create_module(spec)
    assert len(loads) == 1
