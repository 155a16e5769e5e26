"""The client API: `Client`, `AsyncClient`, and their jobs, results and stores."""
