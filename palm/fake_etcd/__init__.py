"""An in-memory implementation of etcd: keys, leases, transactions, watches and users."""
