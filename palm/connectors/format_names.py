"""The names of the file formats. The command line needs them without importing the package `files`, which is slow."""

from typing import Literal

Format = Literal["csv", "jsonl", "parquet", "lines", "whole"]
