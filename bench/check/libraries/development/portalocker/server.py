from pathlib import Path

import portalocker

import palm


class Names(palm.RegisteredServer):
    @palm.rpc
    def register(self, name: str, owner: str) -> bool:
        try:
            with portalocker.open_atomic(Path("names", name.encode().hex())) as file:
                file.write(owner.encode())
        except (AssertionError, FileExistsError):  # the library raises either for a file that exists
            return False
        return True
