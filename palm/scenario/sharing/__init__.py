"""Refuses a scenario whose verdict depends on sharing that the scenario has not asked for.

A fake's module is imported once in each run, and fakes, checks and programs share it. A name such as `bank.py:app` can
also be read as a program of its own, and stored scenarios were written for either meaning. So the run observes who uses
the module's variables, and is refused if the two meanings could differ. Nothing here changes what user code sees.
"""
