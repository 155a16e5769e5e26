"""The simulated etcd cluster, and the connections to it over simulated links."""
