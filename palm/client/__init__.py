"""The two public clients, `Client` and `AsyncClient`."""

import sys

from palm.client.moved import MovedModules

sys.meta_path.append(MovedModules())
