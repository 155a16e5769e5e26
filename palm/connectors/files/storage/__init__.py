"""Finds, reads and writes the bytes of files on any filesystem, without parsing them."""
