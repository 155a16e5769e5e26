"""The development registry, which the first `palm run` on a machine starts if there is no etcd."""
