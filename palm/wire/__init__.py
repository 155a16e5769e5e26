"""Encoding and decoding of PALM's own frames, control messages and registry records."""
