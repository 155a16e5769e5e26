"""Single calls: `call()` on both clients, and the long-lived jobs that carry the calls."""
