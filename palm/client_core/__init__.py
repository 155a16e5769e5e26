"""The machinery under the clients, tasks and named jobs: calls, jobs, store handles and dead letters."""
