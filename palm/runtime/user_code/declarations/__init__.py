"""Reads what a server class declares: its functions, and their options, signatures and type hints."""
