"""Payloads of pydantic models, and of values with pydantic constraints."""
