"""Imports gRPC with its fork handlers disabled. Before grpcio 1.86, the import itself decides whether they run."""

from palm.net.system.forks import no_grpc_in_children

with no_grpc_in_children():
    import grpc as grpc
