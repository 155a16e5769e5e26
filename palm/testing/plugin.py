"""An alias of PALM's pytest plugin under its older module name.

If pytest's plugin autoloading is disabled, load the plugin with `-p palm.testing.plugin`.
"""

from palm.pytest_plugin import *  # noqa: F403  # pytest collects the hooks and fixtures
