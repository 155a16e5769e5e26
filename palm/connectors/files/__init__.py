"""The source and sink for files: CSV, JSON Lines, Parquet, text and whole files, on any filesystem."""

from palm.connectors.files.connector import Files as Files
from palm.connectors.files.read_options import ReadOptions

# Stored pickles name this package. The module that a class names must be loaded, or cloudpickle copies the class.
Files.__module__ = "palm.connectors.files"
ReadOptions.__module__ = "palm.connectors.files"
