"""Connects the etcd client of `palm.runtime.etcd` to a real etcd, with gRPC and asyncio."""

import os

# This runs before grpc is imported. grpc would print its own lines about failed TLS handshakes, which PALM's errors
# already report.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
