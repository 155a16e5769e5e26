"""Finds, configures and calls the user's server functions, and converts their return values and exceptions into
replies.
"""
