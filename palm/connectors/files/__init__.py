"""The source and sink for files: CSV, JSON Lines, Parquet, text and whole files, on any filesystem."""

from palm.connectors.files.connector import Files as Files  # pickles of 0.6.0 name the class here
