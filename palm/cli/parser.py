"""The parser of `palm`'s command line. Each error is one line that says what to do."""

from __future__ import annotations

import argparse
import re
from typing import Any, NoReturn

from palm.core.text.printable import one_line
from palm.errors import did_you_mean

_OPTION = re.compile(r"--.*|-(h|[di]+|e.*)?", re.DOTALL)
"""What counts as an option where words are taken: the options of one letter that all verbs for clusters share."""


class CommandParser(argparse.ArgumentParser):
    """argparse uses this class for the parsers of verbs and their subcommands, too."""

    misused = 2
    """Exit code for a wrong command line."""
    stray = ""
    """A hint for an argument too many."""
    takes_words = False
    """Some arguments are the user's own texts, which may begin with a dash."""

    def error(self, message: str) -> NoReturn:
        if self.takes_words and "required" in message:
            message += "; where one begins with a dash, write -- before it"
        takes = [str(one.metavar or one.dest) for one in self._actions if not one.option_strings]
        usage = f"usage: {' '.join([self.prog, '[options]', *takes])}; see {self.prog} --help"
        self.exit(self.misused, f"{one_line(f'{self.prog}: {message} ({usage})')}\n")

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # as argparse has it
        """Report unknown options here, as the parser above does not know which options this verb has."""
        known, unknown = super().parse_known_args(args, namespace)
        if unknown and " " in self.prog:
            options = [name for one in self._actions for name in one.option_strings]
            hint = did_you_mean(unknown[0].partition("=")[0], options) if unknown[0].startswith("-") else self.stray
            self.error(f"unrecognized arguments: {' '.join(unknown)}{hint}")
        return known, unknown

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Add the choices to argparse's error, and the most similar one: `stop` is like `top`, and means `drain`."""
        if action.choices is not None and value not in action.choices:
            hint = f"{did_you_mean(str(value), action.choices)}; there are {', '.join(action.choices)}"
            raise argparse.ArgumentError(action, f"invalid choice: {value!r:.200}{hint}")

    def _parse_optional(self, arg_string: str) -> Any:
        """Return None for an argument that is no option."""
        if self.takes_words and _OPTION.fullmatch(arg_string) is None:
            return None
        return super()._parse_optional(arg_string)
