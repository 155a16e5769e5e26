from fcache.cache import FileCache

import palm


class Notes(palm.RegisteredServer):
    @palm.rpc
    def save(self, key: str, text: str) -> None:
        cache = FileCache("notes", flag="cs", app_cache_dir="notes")
        cache[key] = text
