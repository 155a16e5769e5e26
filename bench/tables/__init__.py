"""Benchmarks of vectorised functions on Parquet files, beside Daft, Spark and a process pool."""
