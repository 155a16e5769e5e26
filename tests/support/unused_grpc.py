"""Lets a forked process use the gRPC library that its parent has imported."""

from __future__ import annotations

from palm.net.system import grpc_after_fork


def keep_inherited_grpc() -> None:
    """Stop PALM from loading a second copy of gRPC after a fork. The parent must never have created a channel or a
    server, because the first of those starts the threads that do not survive a fork.
    """
    grpc_after_fork._ProcessState.needs_copy = False
