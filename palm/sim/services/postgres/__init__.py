"""`Simulation.postgres`: a real PostgreSQL server, in which only one backend process works at a time."""
