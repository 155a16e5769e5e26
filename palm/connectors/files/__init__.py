"""The source and sink for files: CSV, JSON Lines, Parquet, text and whole files, on any filesystem."""

from palm.connectors.files.connector import Files as Files
from palm.connectors.files.read_options import ReadOptions as ReadOptions
