"""Connects the etcd client of `palm.runtime.etcd` to a real etcd, with gRPC and asyncio."""

import os

# Set this before grpc is imported. Otherwise grpc prints its own log lines about failed TLS handshakes and ports
# in use, duplicating PALM's error messages.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
