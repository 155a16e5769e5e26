"""Benchmarks of background tasks on PostgreSQL, beside PgQueuer."""
