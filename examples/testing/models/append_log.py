"""An append-only log in the server's store. `append` returns the offset of the new entry."""

import json

import palm


class Log(palm.RegisteredServer):
    """Concurrent appends are safe, but a redelivered one is stored twice."""

    @palm.rpc
    def append(self, value: int) -> int:
        while True:
            old = self.store.get("log")
            entries = json.loads(old or "[]")
            if self.store.compare_and_set("log", old, json.dumps([*entries, value]).encode()):
                return len(entries)

    @palm.rpc
    def read(self) -> list[int]:
        return json.loads(self.store.get("log") or "[]")


class FixedLog(palm.RegisteredServer):
    @palm.rpc
    def append(self, value: int) -> int:
        while True:
            old = self.store.get("log")
            entries = json.loads(old or "{}")
            if self.message.id in entries:
                return list(entries).index(self.message.id)
            if self.store.compare_and_set("log", old, json.dumps({**entries, self.message.id: value}).encode()):
                return len(entries)

    @palm.rpc
    def read(self) -> list[int]:
        return list(json.loads(self.store.get("log") or "{}").values())
