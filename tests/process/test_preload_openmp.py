"""`palm run --preload` with a program that has used OpenMP on import, as loading an XGBoost model does."""

from __future__ import annotations

import shutil
import sys
from glob import glob

import pytest

from tests.process.test_preload import App, app, kill
from tests.support.tools import TOOLS, require

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

PARALLEL = """
import ctypes
COPIES = [ctypes.CDLL(str(path)) for path in FOLDER.glob("wheel libs/*")]

def team(library):
    numbers = []
    work = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: numbers.append(library.omp_get_thread_num()))
    library.GOMP_parallel(work, None, 0, 0)
    return sorted(numbers)

for library in COPIES:
    library.omp_set_num_threads(3)
    team(library)
"""


def test_workers_start_their_own_threads_in_each_copy_of_libgomp(app: App) -> None:
    require("libgomp")
    (app.folder / "wheel libs").mkdir()
    for name in ("libgomp-1.so.1", "libgomp-2.so.1"):
        shutil.copy(glob(TOOLS["libgomp"].files[0])[0], app.folder / "wheel libs" / name)
    app.write("list(map(team, COPIES))", PARALLEL)
    running = app.start()
    kill(app.workers()[0])
    assert app.reports() == [[[0, 1, 2]] * 2] * 2
    assert "native threads" not in running.output


def test_warning_about_other_native_threads_advises_moving_the_loading(app: App) -> None:
    top = "from ctypes import *; libc = CDLL(None); libc.pthread_create(byref(c_ulong()), None, libc.pause, None)"
    app.write(top=top)
    app.start().wait_for("load the models and open the databases in __init__ or on_start instead of on import")
