"""Named jobs, which record their inputs and outcomes in the journal and continue after a restart."""
