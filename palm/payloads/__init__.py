"""Encoding and decoding of users' values: JSON, protobuf, pydantic, numpy and tables."""
