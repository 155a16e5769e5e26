"""The PostgreSQL, HTTP, Redis and mail services of a scenario on real processes, all on loopback."""
