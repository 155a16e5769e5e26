"""The source and sink for files: CSV, JSON Lines, Parquet, text and whole files, on any filesystem."""

from palm.connectors.files.connector import Files as Files
from palm.connectors.files.read_options import ReadOptions

# Pickles name a module from which 0.6.0 can import the class too. It must be loaded, or cloudpickle copies the class.
Files.__module__ = "palm.connectors.files"
ReadOptions.__module__ = "palm.connectors.files"
