"""One process of a real run, with a planted bug: `python -m tests.support.planted_process BUG START FD`."""

from __future__ import annotations

import sys

from palm.real.process import main
from tests.support.planted import planted

if __name__ == "__main__":
    bug, *arguments = sys.argv[1:]
    with planted(bug):
        main(*arguments)
