from dotenv import set_key
from filelock import FileLock

import palm


class Settings(palm.RegisteredServer):
    @palm.rpc
    def change(self, key: str, value: str) -> bool:
        with FileLock("site.env.lock"):
            set_key("site.env", key, value)
        return True
