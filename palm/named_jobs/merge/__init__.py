"""`Merge`, a source that reads several sources in one named job."""

from palm.named_jobs.merge.connector import Merge as Merge

# Pickles name the module from which earlier releases import the class too.
Merge.__module__ = "palm.named_jobs.merge"
