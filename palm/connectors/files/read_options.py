"""The options that say how to parse a file."""

from __future__ import annotations

import codecs
from collections.abc import Set
from dataclasses import dataclass, field
from typing import Any, Collection, Mapping, Sequence, get_args, get_origin

from palm.connectors.format_names import Format as Format
from palm.core.pickling import accept_older_pickles, pickled_by_public_name
from palm.errors import BadRequest


class Selection(tuple[str, ...]):
    """The value of `select`. Stored pickles of `Files` name this class."""

    @classmethod
    def of(cls, select: object) -> Selection:
        """Raises BadRequest if the argument is invalid."""
        names = select if isinstance(select, list | tuple) else ()
        if not names or not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
            raise BadRequest(f"select is {select!r:.80}: use a list of different column names, such as ['id', 'text']")
        return cls(map(str.__str__, names))  # the members of an enum become plain text


@pickled_by_public_name
@accept_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """The arguments of `Files` that say how to parse a file. Raises BadRequest if one is invalid."""

    format: Format | None = None
    unknown_suffix: Format = "whole"
    encoding: str | None = None
    skip_lines: int = 0
    delimiter: str | None = None
    columns: Sequence[str] | None = None
    types: Mapping[str, Any] = field(default_factory=dict)
    # A saved position has a hash of this class's repr. Its offset stays valid if these options change.
    quoting: bool | None = field(default=None, repr=False)
    nulls: Collection[str] = field(default=(), repr=False)
    decimal: str | None = field(default=None, repr=False)
    date_format: str | None = field(default=None, repr=False)
    spreadsheet: bool | None = field(default=None, repr=False)
    chunk: int | None = field(default=None, repr=False)
    select: Sequence[str] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.format not in (None, *get_args(Format)):
            raise BadRequest(f"format is {self.format!r}: use one of {', '.join(get_args(Format))}")
        if self.select and self.format not in (None, "parquet"):
            raise BadRequest(f"select= applies only to Parquet files, and not to format={self.format!r}")
        if self.delimiter is not None and (len(self.delimiter) != 1 or self.delimiter in '"\r\n'):
            raise BadRequest(f"delimiter is {self.delimiter!r}: use one character, such as ';'")
        if not isinstance(self.quoting, bool | None):
            raise BadRequest(f"quoting is {self.quoting!r}: use True, or False if quote marks are text")
        if not isinstance(self.spreadsheet, bool | None):
            raise BadRequest(f"spreadsheet is {self.spreadsheet!r}: use True, or False for raw cells")
        if not isinstance(self.nulls, list | tuple | Set) or not all(isinstance(null, str) for null in self.nulls):
            raise BadRequest(f"nulls is {self.nulls!r}: use a list of texts, such as ['NA']")
        if self.decimal not in (None, ".", ","):
            raise BadRequest(f"decimal is {self.decimal!r}: use '.' or ','")
        if self.date_format is not None and not (isinstance(self.date_format, str) and "%" in self.date_format):
            raise BadRequest(f"date_format is {self.date_format!r}: use a format of strptime, such as '%d/%m/%Y'")
        if not isinstance(self.skip_lines, int) or self.skip_lines < 0:
            raise BadRequest(f"skip_lines is {self.skip_lines!r}: use a number of lines, such as 2")
        if isinstance(self.columns, str) or self.columns and len(set(self.columns)) < len(self.columns):
            raise BadRequest(f"columns is {self.columns!r}: use a list of different names")
        for name, column_type in self.types.items():
            if not isinstance(get_origin(column_type) or column_type, type):
                raise BadRequest(
                    f"the type of column {name!r} is {column_type!r}: use a class, such as int, float or date"
                )
        try:
            codecs.lookup(self.encoding or "utf-8")
        except LookupError as error:
            raise BadRequest(
                f"encoding is {self.encoding!r}: use a name that Python knows, such as 'cp1252'"
            ) from error
