"""Message counts, log buffers, latency quantiles and recordings of real runs."""
