"""Loads a server file that is run by its path."""
