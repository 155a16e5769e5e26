"""Benchmarks of messages and calls, beside raw pyzmq, gRPC and the previous release."""
