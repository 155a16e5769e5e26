"""Converts what a function returns, yields or raises into results and failures."""
