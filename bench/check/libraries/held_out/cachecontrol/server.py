from cachecontrol.caches import FileCache

import palm


class Mirror(palm.RegisteredServer):
    def __init__(self):
        self.cache = FileCache("pages")

    @palm.rpc
    def save(self, path: str, page: str) -> bool:
        self.cache.set(path, page.encode())
        return True

    @palm.rpc
    def load(self, path: str) -> str:
        page = self.cache.get(path)
        return "not cached" if page is None else page.decode()
