"""Splits SQL into tokens, so that a `?` or a keyword inside a comment or a string is not mistaken for code."""

import re

SQL_TOKEN = re.compile(
    r"""
    (?P<comment> --[^\r\n]* | /\* (?: /\*.*?\*/ | . )*? \*/ )
    | [Ee]'(?: \\. | '' | [^'\\] )*' | '[^']*' | "[^"]*" | `[^`]*`
    | (?P<tag> \$ (?: [^\W\d]\w* )? \$ ) .*? (?P=tag)
    | \?\d* | \w[\w$]* | \S
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches a comment, a string, a quoted name, a parameter, a word or one other character."""
