"""What PALM keeps from earlier releases, which `trees` takes from the git history.

- `stored`: the data of every release opens, and the jobs that it began continue.
- `upgrade`: processes of the previous release run beside the working tree's, and older ones are refused.
- `manual`: a program that follows the previous release's manual keeps working, unless `manual.breaks` lists it.
"""
