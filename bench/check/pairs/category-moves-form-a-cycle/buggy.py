import json

import palm


class Categories(palm.RegisteredServer):
    @palm.rpc
    def create(self, slug: str, title: str, parent: str | None = None) -> None:
        if not slug or not title.strip():
            raise ValueError("a category needs a slug and a title")
        if parent is not None:
            self._load(parent)
        category = {"title": title.strip(), "parent": parent, "requests": [self.message.id]}
        if not self.store.put_if_absent(f"category/{slug}", json.dumps(category).encode()):
            if self.message.id not in self._load(slug)["requests"]:
                raise ValueError(f"category {slug} already exists")

    @palm.rpc
    def move(self, slug: str, parent: str | None = None) -> None:
        """Move a category under `parent`, or to the top level."""
        category = self._load(slug)
        if self.message.id in category["requests"]:
            return
        if parent is not None and slug in self._path(parent):
            raise ValueError("a category cannot be moved into its own subtree")
        category["parent"] = parent
        category["requests"].append(self.message.id)
        self.store.put(f"category/{slug}", json.dumps(category).encode())

    @palm.rpc
    def breadcrumbs(self, slug: str) -> list[str]:
        return [self._load(one)["title"] for one in self._path(slug)]

    def _load(self, slug: str) -> dict:
        raw = self.store.get(f"category/{slug}")
        if raw is None:
            raise LookupError(f"no category {slug}")
        return json.loads(raw)

    def _path(self, slug: str) -> list[str]:
        path = [slug]
        while (parent := self._load(path[0])["parent"]) is not None:
            path.insert(0, parent)
        return path
