"""`palm run --preload`, whose workers are forks of a template process that has loaded the user's program."""
