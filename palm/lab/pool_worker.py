"""The initializer of the worker processes that run simulations.

It imports nothing of the simulator, so that a worker whose parent has already died exits without loading it.
"""

import multiprocessing
import os
import threading


def exit_with_parent() -> None:
    """Make this pool worker exit when its parent process exits, regardless of why the parent exited."""
    parent = multiprocessing.parent_process()
    assert parent is not None, "called only in pool workers"

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
