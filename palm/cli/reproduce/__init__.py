"""`palm reproduce`: the command, the test that it writes, and its child process."""

from palm.cli.reproduce.command import add_arguments as add_arguments
from palm.cli.reproduce.command import run as run
