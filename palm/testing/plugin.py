"""An older name of the pytest plugin. Use `-p palm.testing.plugin` if pytest's plugin autoloading is disabled."""

from palm.pytest_plugin import *  # noqa: F403  # pytest collects the hooks and fixtures
