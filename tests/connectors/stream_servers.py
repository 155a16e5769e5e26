"""The servers of the manual's Kafka examples, taken from its pages."""

import re
from pathlib import Path

from palm import Kafka, KeyedServer, Window, WindowedServer  # noqa: F401  # the examples use them

DOCS = Path(__file__).parents[2] / "docs"

exec(re.search(r"```python\n(.*?)\nclicks = ", (DOCS / "streams.md").read_text(), re.DOTALL)[1])
exec(re.search(r"```py\n(class Relay.*?)```", (DOCS / "sources-and-sinks.md").read_text(), re.DOTALL)[1])
