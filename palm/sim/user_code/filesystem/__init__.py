"""Simulated files and SQLite databases."""
