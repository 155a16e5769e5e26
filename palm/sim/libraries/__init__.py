"""The hooks for each database driver, ORM and web framework. The sandbox and the checks supply the policy.

The libraries are optional, so no module imports its own at the top. `PRIVATE_NAMES` lists the undocumented names that a
module relies on, with the reason for each, and a test checks that they exist.
"""
