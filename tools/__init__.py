"""Scripts that build, test and document PALM."""
