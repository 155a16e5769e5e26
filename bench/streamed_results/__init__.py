"""Benchmarks of a call's streamed results, ordinary and live, beside grpcio."""
