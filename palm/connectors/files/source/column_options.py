"""Checks that the options which name columns suit the listed files: `select` is for Parquet, and `columns` for CSV."""

from __future__ import annotations

import logging
from typing import Sequence

from palm.connectors.files.formats.readers import format_of
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.storage.locations import FileInfo, split_compression
from palm.errors import BadRequest


def check_column_options(options: ReadOptions, url: str, listing: Sequence[FileInfo]) -> None:
    """Raise BadRequest if `select` would meet another format, and warn if no file would use `columns`."""
    for file in listing if options.select else ():
        if not _may_have_format(file, "parquet", options):
            raise BadRequest(
                f"select= applies only to Parquet files, and not to {file.name} in {url}: use a glob such as "
                "*.parquet, or pass format='parquet' if the file is one"
            )
    if options.columns and listing and not any(_may_have_format(file, "csv", options) for file in listing):
        logging.getLogger("palm.client").warning(
            "columns= has no effect on %s, because it names the columns of CSV files without a header: to read only "
            "some columns of Parquet files, use select=",
            url,
        )


def _may_have_format(file: FileInfo, format: Format, options: ReadOptions) -> bool:
    if options.format:
        return options.format == format
    stem, compression = split_compression(file.name)
    return compression == "zip" or format_of(stem) == format  # the name inside an archive decides
