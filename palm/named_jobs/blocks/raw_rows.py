"""`RawRows`, the lines of a CSV file that the journal stores, and a worker receives, before anybody has parsed them."""

from __future__ import annotations

from typing import Sequence

from msgspec import Struct

from palm.named_jobs.unreadable import Unreadable


class RawRows(Struct, frozen=True):
    """Consecutive lines, each of which is one record. A change to these fields is a change to the journal's schema.

    Attributes:
        layout: Everything that decides how the lines are read. See `palm.connectors.files.formats.raw_csv`.
        line: The number of the first line in its file.
        text: The lines, as UTF-8.
    """

    layout: bytes
    line: int
    count: int
    text: bytes

    def __len__(self) -> int:
        return self.count

    def parse(self) -> tuple[Sequence[bytes], dict[int, str]]:
        """Return the payload of each row, and the reason for each row that cannot be sent, by its index."""
        # A process that only reads the journal has no source that could supply the parser.
        from palm.connectors.files.formats.raw_csv import parse_raw_rows

        records = parse_raw_rows(self)
        if not isinstance(records, list):  # they are held by column, so all are readable
            return records, {}  # type: ignore[return-value]  # see above
        reasons = {index: record.reason for index, record in enumerate(records) if type(record) is Unreadable}
        return [record.raw if type(record) is Unreadable else record for record in records], reasons
