"""The checksum of the rows that an ordinary job has read in chunks from a Parquet file.

Releases up to 0.7.0 took the CRC-32 of each row's JSON, which is slow. This one continues such a checksum with the
rows' own bytes. Its higher bits count the rows that were hashed as JSON, plus one.
"""

from __future__ import annotations

from typing import Any

_CRC_BITS = 32


def json_rows_in(checksum: int, rows: int) -> int:
    """Return how many of the `rows` that a checksum covers were hashed as JSON."""
    return (checksum >> _CRC_BITS) - 1 if checksum >> _CRC_BITS else rows


def continued(checksum: int, rows: int, table: Any) -> int:
    """Add a table to the checksum of the `rows` before it."""
    from palm.connectors.files.formats.arrow_values import checksum_of  # imports pyarrow

    crc = checksum_of(table, checksum % (1 << _CRC_BITS))
    return (json_rows_in(checksum, rows) + 1) << _CRC_BITS | crc
