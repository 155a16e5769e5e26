"""Encodes and decodes the messages of gRPC's health checking protocol, `grpc.health.v1`.

Each has a single field, so protobuf's wrapper types have the same encoding, and PALM needs no copy of the schema.
"""

from __future__ import annotations

from enum import IntEnum

from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import Int32Value, StringValue

SERVICE = "grpc.health.v1.Health"


class ServingStatus(IntEnum):
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3


def decode_request(data: bytes) -> str | None:
    """Return the service that a `HealthCheckRequest` asks about, or None if the data is not such a request."""
    try:
        return StringValue.FromString(data).value
    except (DecodeError, UnicodeDecodeError):
        return None


def encode_response(status: ServingStatus) -> bytes:
    return Int32Value(value=status).SerializeToString()
