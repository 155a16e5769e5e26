"""The fork server of a real run, with any planted bugs: `python -m tests.support.planted_process [BUG...] START FD`."""

from __future__ import annotations

import json
import os
import sys
from contextlib import ExitStack

from palm.testbed.process import main

if __name__ == "__main__":
    *bugs, start, requests = sys.argv[1:]
    with ExitStack() as stack:
        for bug in bugs:
            from tests.support.planted import planted  # slow to import

            stack.enter_context(planted(bug))
        # The parent is not the scenario runner if `tests.support.forked` has started this process.
        main(json.dumps(json.loads(start) | {"parent": os.getppid()}), requests)
