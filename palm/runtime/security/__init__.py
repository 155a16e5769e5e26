"""Membership, roles and permissions in a secure cluster."""
