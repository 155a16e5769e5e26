"""Addresses, links, failure detection and leadership terms."""
