"""Validation and parsing of text that users supply: names, lines, source files and commands."""
