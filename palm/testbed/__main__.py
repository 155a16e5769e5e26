"""`python -m palm.testbed START FD`: the fork server of a test run on real processes (see `palm.testbed.process`)."""

import sys

from palm.net.system.startup import importing_without_gc

if __name__ == "__main__":
    with importing_without_gc():
        from palm.testbed.process import main

    main(*sys.argv[1:])
