"""Keeps the scenarios of earlier releases working, by guessing from their source which variables their fakes share.

A fake that is named as `module:name` follows the plain rule: its module is imported once in each run. A fake that is
named as `file.py:name` used to be executed again for each service, check and program, and released scenarios depend on
both the shared and the separate variables. This package exists only for them, so add nothing to it.

`analyze_fakes` is the only entry. The other exported names are types, for annotations.
"""

from palm.scenario.fake_compatibility.analysis import analyze_fakes
from palm.scenario.fake_compatibility.global_uses import Global
from palm.scenario.fake_compatibility.reader_copies import Location, ReaderCopies

__all__ = ["Global", "Location", "ReaderCopies", "analyze_fakes"]
