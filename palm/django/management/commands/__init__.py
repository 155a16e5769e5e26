"""The management commands of `palm.django`."""
