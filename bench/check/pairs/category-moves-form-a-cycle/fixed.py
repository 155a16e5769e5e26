import json
from collections.abc import Callable

import palm


def path_to(tree: dict, slug: str) -> list[str]:
    if slug not in tree:
        raise LookupError(f"no category {slug}")
    path = [slug]
    while (parent := tree[path[0]]["parent"]) is not None:
        path.insert(0, parent)
    return path


class Categories(palm.RegisteredServer):
    @palm.rpc
    def create(self, slug: str, title: str, parent: str | None = None) -> None:
        if not slug or not title.strip():
            raise ValueError("a category needs a slug and a title")

        def add(tree: dict) -> None:
            if parent is not None and parent not in tree:
                raise LookupError(f"no category {parent}")
            if slug in tree:
                raise ValueError(f"category {slug} already exists")
            tree[slug] = {"title": title.strip(), "parent": parent, "requests": []}

        self._update(slug, add)

    @palm.rpc
    def move(self, slug: str, parent: str | None = None) -> None:
        """Move a category under `parent`, or to the top level."""

        def reparent(tree: dict) -> None:
            if slug not in tree:
                raise LookupError(f"no category {slug}")
            if parent is not None and slug in path_to(tree, parent):
                raise ValueError("a category cannot be moved into its own subtree")
            tree[slug]["parent"] = parent

        self._update(slug, reparent)

    @palm.rpc
    def breadcrumbs(self, slug: str) -> list[str]:
        tree = json.loads(self.store.get("categories") or b"{}")
        return [tree[one]["title"] for one in path_to(tree, slug)]

    def _update(self, slug: str, change: Callable[[dict], None]) -> None:
        # The tree is one value, so a change is saved only if the ancestors that it checked are unchanged.
        while True:
            raw = self.store.get("categories")
            tree = json.loads(raw or b"{}")
            if slug in tree and self.message.id in tree[slug]["requests"]:
                return
            change(tree)
            tree[slug]["requests"].append(self.message.id)
            if self.store.compare_and_set("categories", raw, json.dumps(tree).encode()):
                return
