"""Processes of the previous release run beside those of the working tree, and older ones are refused."""
