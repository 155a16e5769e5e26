"""Serialization of messages and registry records."""
