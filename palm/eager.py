"""Importing this module loads everything that `palm.on_demand` would load later.

The command line imports it instead of `palm.public`, which leads back to the command line through `run_server`.
"""

# ruff: noqa: F401  # the modules are imported only to load them
import palm.client.aclient
import palm.client.client
import palm.connectors.files.connector
import palm.connectors.kafka.connector
import palm.connectors.sql.query
import palm.connectors.sql.table
import palm.named_jobs.jobs
import palm.named_jobs.merge
import palm.named_jobs.run
import palm.named_jobs.sender
import palm.named_jobs.streams.reading
import palm.named_jobs.unreadable
import palm.server.stream_servers
import palm.tasks.handles
import palm.tasks.operations
import palm.tasks.user_transaction
