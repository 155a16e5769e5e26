"""Fuzzes one reader until its time is up: `python -m tests.fuzz.fuzz_reader READER [libFuzzer options]`."""

from __future__ import annotations

import sys
from inspect import isclass, isfunction

import atheris

from tests.fuzz.readers import read

WATCHED = {
    "wire": ("palm.wire", "palm.payloads", "palm.core.server", "palm.core.peers.callers"),
    "handshake": ("palm.wire.control", "palm.wire.codec", "palm.core.peers.callers"),
    "scenarios": ("palm.scenario",),
    "recordings": ("palm.wire.recording", "palm.wire.recording_rows"),
    "registry": ("palm.dev_registry", "palm.fake_etcd"),
}
"""The modules to instrument, if not `palm.wire` and `palm.payloads`. Instrumenting all of PALM would take minutes."""


def watch(folders: tuple[str, ...]) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith(folders):
            for one in list(vars(module).values()):
                for function in vars(one).values() if isclass(one) else (one,):
                    if isfunction(function) and function.__module__ == name:
                        atheris.instrument_func(function)


def tried(data: bytes) -> None:
    try:
        read(name, data)
    except BaseException:
        print(f"{name} breaks on {data.hex()}", flush=True)
        raise


name = sys.argv.pop(1)
watch(WATCHED.get(name, ("palm.wire", "palm.payloads")))
atheris.Setup(sys.argv, tried)
atheris.Fuzz()
