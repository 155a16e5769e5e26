"""A guest book kept in the server's store, which all of its instances and clients share.

palm run examples/store/guests.py --workers 2      # add --db DIR to keep it on disk
"""

from palm import RegisteredServer, run_server


class Guests(RegisteredServer):
    def sign(self, message):
        # The key identifies the message, so running the function twice overwrites the same entry.
        info = self.message
        key = f"guest/{info.client[:8]}-{info.job}-{info.sequence:06d}"
        self.store.put(key, message)
        return key.encode()

    async def count(self, message):
        return b"%d" % len(await self.astore.list("guest/"))


if __name__ == "__main__":
    run_server(Guests, "guests", ["sign", "count"])
