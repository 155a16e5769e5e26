"""The checks that are evaluated after a scenario has run, and their combined verdict."""
