"""`Merge`, a source that reads several sources in one named job."""

from palm.named_jobs.merge.connector import Merge as Merge
