"""The server side of a reduction: applies the user's reduce function to messages to produce partial results."""
