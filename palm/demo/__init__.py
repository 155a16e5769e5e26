"""`palm demo`: analyses the Python standard library on a small local cluster."""
