import collections.abc

import palm

# These releases import names that Python 3.10 removed.
for name in ("MutableMapping", "Sequence", "KeysView", "ValuesView", "ItemsView"):
    setattr(collections, name, getattr(collections.abc, name))

from diskcache import Index


class Owners(palm.RegisteredServer):
    def __init__(self):
        self.owners = Index("owners")

    @palm.rpc
    def claim(self, item: str, user: str) -> str:
        return self.owners.setdefault(item, user)
