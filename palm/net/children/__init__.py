"""Child processes that run user functions, in Python and in other languages."""
