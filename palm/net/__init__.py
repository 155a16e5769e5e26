"""The production implementations of the interfaces in `palm.ports`, using asyncio, ZeroMQ, etcd, threads and
processes.
"""
