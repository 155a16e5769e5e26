"""PALM's protocol as state machines without I/O, and the values that they share."""
