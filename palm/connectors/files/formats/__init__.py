"""Parses and serializes CSV, JSON Lines, Parquet and text."""
