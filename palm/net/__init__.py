"""The production implementations of the ports, using asyncio, ZeroMQ, etcd, threads and processes."""
