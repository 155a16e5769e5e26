"""Starts watching seeds before a template's program runs, and then gives way to the user's own `sitecustomize`.

The template may run a later release than this file, so keep `watch_seeds` where it is.
"""

import os
import sys
from importlib import import_module
from importlib.util import find_spec


def _start() -> None:
    folder, _, rest = os.environ.pop("PYTHONPATH").partition(os.pathsep)
    if rest:
        os.environ["PYTHONPATH"] = rest
    sys.path.remove(folder)
    if find_spec("palm"):  # otherwise the script's own folder has it
        import_module("palm.process.preload.seeds").watch_seeds()
    this_module = sys.modules.pop(__name__)
    if find_spec(__name__):
        import_module(__name__)
    else:
        sys.modules[__name__] = this_module


if __name__ == "sitecustomize":
    _start()
