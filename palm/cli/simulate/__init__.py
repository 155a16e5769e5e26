"""The `palm simulate` command."""

from palm.cli.simulate.command import add_arguments as add_arguments
from palm.cli.simulate.command import run as run
