"""Benchmarks of a word count, beside Spark and Dask."""
