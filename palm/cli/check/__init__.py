"""The `palm check` command."""

from palm.cli.check.command import add_arguments as add_arguments
from palm.cli.check.command import run as run
