"""A Django app with two payment servers, one of which can overdraw an account."""
