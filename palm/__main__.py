"""Entry point for `python -m palm`."""

import sys

from palm.cli.main import main

if __name__ == "__main__":  # worker processes of a seed sweep import this file under another name
    sys.exit(main())
