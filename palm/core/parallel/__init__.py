"""The leader and worker roles of parallel servers, in which one elected instance distributes messages among the
others.
"""
