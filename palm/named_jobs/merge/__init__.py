"""`Merge`, a source that reads several sources in one named job."""

from palm.named_jobs.merge.connector import Merge as Merge

# Stored pickles name this module, so that the class can move within the package.
Merge.__module__ = "palm.named_jobs.merge"
