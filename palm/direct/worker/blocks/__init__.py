"""Runs the blocks of ordinary file jobs, with the parser, the loop of calls and the encoders of direct jobs."""
