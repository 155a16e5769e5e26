"""The data of every release opens, and the jobs that it began continue."""
