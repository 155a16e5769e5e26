"""Checks that the options which name columns suit the listed files: `select` is for Parquet, and the rest for CSV."""

from __future__ import annotations

import logging
from typing import Sequence

from palm.connectors.files.formats.folder_cells import cells_in
from palm.connectors.files.formats.format_table import format_of
from palm.connectors.files.formats.parquet_format import has_gzip_suffix
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.storage.locations import FileInfo, split_compression
from palm.errors import BadRequest
from palm.named_jobs.data_warnings import DataWarnings


def check_column_options(options: ReadOptions, url: str, listing: Sequence[FileInfo]) -> None:
    """Raise BadRequest if `select` would meet another format, and warn if no file would use `columns`."""
    for file in listing if options.select else ():
        if not may_have_format(file, "parquet", options):
            raise BadRequest(
                f"select= applies only to Parquet files, and not to {file.name} in {url}: use a glob such as "
                "*.parquet, or pass format='parquet' if the file is one"
            )
    if options.columns and listing and not any(may_have_format(file, "csv", options) for file in listing):
        logging.getLogger("palm.client").warning(
            "columns= has no effect on %s, because it names the columns of CSV files without a header: to read only "
            "some columns of Parquet files, use select=",
            url,
        )


def warn_of_unused_types(options: ReadOptions, url: str, listing: Sequence[FileInfo], warnings: DataWarnings) -> None:
    """Warn of the entries of `types` that apply neither to a CSV file nor to a folder such as `day=2026-12-01`."""
    if not options.types or not listing or any(may_have_format(file, "csv", options) for file in listing):
        return
    in_folders = {column for file in listing for column in cells_in(f"{url}/{file.name}")}

    def describe(columns: list[str]) -> str:
        return (
            f"types= has no effect on {', '.join(map(repr, columns))} in {url}, because it applies only to CSV files "
            "and partition folders: omit it and convert the values in the function, or pass format='csv' if the files "
            "are CSV"
        )

    warnings.warn_of_all("unused type", [column for column in options.types if column not in in_folders], describe)


def may_have_format(file: FileInfo, format: Format, options: ReadOptions) -> bool:
    if options.format:
        return options.format == format
    if has_gzip_suffix(file.name):
        return format == "parquet"
    stem, compression = split_compression(file.name)
    return compression == "zip" or format_of(stem) == format  # the name inside an archive decides
