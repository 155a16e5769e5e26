"""The source and sink for files: CSV, JSON Lines, Parquet, text and whole files, on any filesystem."""

from palm.connectors.files.connector import Files as Files
from palm.connectors.files.read_options import ReadOptions

# Pickles name these classes by their modules in 0.6.0, so that releases can exchange them. See `palm.moved`.
Files.__module__ = "palm.connectors.files"
ReadOptions.__module__ = "palm.connectors.read_options"
