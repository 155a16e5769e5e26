"""The warning for a test that has passed without proving much."""

from palm.core.pickling import pickled_by_public_name


@pickled_by_public_name
class WeakTestWarning(UserWarning):
    """Warns that a simulated test passed but may be too weak to reveal bugs, for example because a server instance
    failed to start or got no work, or no message succeeded.

    Under `explore`, the reasons are:

    - Some source lines got no fault, because the budget ended first. The warning lists them.
    - A run differed from the first one before its fault. Usually a shared global or a library's cache has survived, and
      later runs skip the code that filled it. The warning names the shared variables that changed. Clear a library's
      cache at the start of the test, but do not reset a server's state there, because naming it keeps it shared.
    - An instance got no work, or no fault touched a message.
    - The two versions of an upgrade never ran at the same time.
    - A run had too many steps or file reads to try them all, or a module started a thread on import.
    """
