"""The queues in which messages wait for a function, and the state of the calls that are running."""
