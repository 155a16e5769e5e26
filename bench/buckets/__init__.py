"""Benchmarks of file jobs on S3, beside Daft and a pool of threads."""
