"""The argument parser for `palm`, which reports each usage error on one line, with a hint on how to fix it."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from typing import Any, NoReturn

from palm.cli.passwords import hide_passwords
from palm.core.text.printable import one_line
from palm.errors import did_you_mean

_OPTION = re.compile(r"--.*|-(h|[di]+|e.*)?", re.DOTALL)
"""Matches every long option, and the short options that the subcommands share. A matching argument is always parsed as
an option, even if the subcommand accepts positional text that begins with a dash.
"""

_SYNONYMS = {"serve": "run", "server": "run", "start": "run"}
"""Other tools' words for a subcommand. By spelling alone, `serve` would suggest `secure`, and `start` `restart`."""


class CommandParser(argparse.ArgumentParser):
    """An `ArgumentParser` with one-line errors and spelling suggestions. Subparsers use the same class.

    Options cannot be abbreviated, because a new option would make a working abbreviation ambiguous.
    """

    usage_exit_code = 2
    """Exit code for a usage error."""
    extra_argument_hint = ""
    """Hint that is appended to the error for an extra positional argument."""
    accepts_free_text = False
    """Whether positional arguments include free text, which may begin with a dash."""
    _arguments: Sequence[str] = ()

    def __init__(self, *arguments: Any, **options: Any) -> None:
        options["allow_abbrev"] = False
        super().__init__(*arguments, **options)

    def error(self, message: str) -> NoReturn:
        if self.accepts_free_text and "required" in message:
            message += "; if an argument begins with a dash, write -- before it"
        positionals = [str(action.metavar or action.dest) for action in self._actions if not action.option_strings]
        usage = f"usage: {' '.join([self.prog, '[options]', *positionals])}; see {self.prog} --help"
        self.exit(
            self.usage_exit_code, f"{one_line(f'{self.prog}: {hide_passwords(message, self._arguments)} ({usage})')}\n"
        )

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # argparse's own signature
        """Parse the arguments, and report unknown options in the subcommand's own parser.

        By default, argparse reports an unknown option from the top-level parser. The top-level parser does not know the
        subcommand's options, so it could not suggest the correct spelling.
        """
        self._arguments = args or ()
        known, unknown = super().parse_known_args(args, namespace)
        if unknown and " " in self.prog:
            options = [name for action in self._actions for name in action.option_strings]
            hint = (
                did_you_mean(unknown[0].partition("=")[0], options)
                if unknown[0].startswith("-")
                else self.extra_argument_hint
            )
            self.error(f"unrecognized arguments: {' '.join(unknown)}{hint}")
        return known, unknown

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Reject an invalid choice with an error that suggests the most similar valid choice.

        The error also lists all choices, because the suggestion may be wrong. For example, a user who types `stop` gets
        the suggestion `top`.
        """
        if action.choices is not None and value not in action.choices:
            synonym = _SYNONYMS.get(value)
            meant = synonym if synonym in action.choices else value
            hint = f"{did_you_mean(str(meant), action.choices)}; choose from {', '.join(action.choices)}"
            raise argparse.ArgumentError(action, f"invalid choice: {value!r:.200}{hint}")

    def _parse_optional(self, arg_string: str) -> Any:
        """Return None if the argument is positional."""
        if self.accepts_free_text and _OPTION.fullmatch(arg_string) is None:
            return None
        name = arg_string.partition("=")[0]
        if self._is_abbreviation(name):  # argparse would take `--head=a b` for a positional, because of the space
            return super()._parse_optional(name)
        return super()._parse_optional(arg_string)

    def _is_abbreviation(self, name: str) -> bool:
        options = self._option_string_actions
        is_unknown = name.startswith("--") and name != "--" and name not in options
        return is_unknown and any(option.startswith(name) for option in options)
