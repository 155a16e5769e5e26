"""The server for the CLI and client tests. Start it with `python letters.py run` or `palm run letters.py`."""

import asyncio
import os
import time

from palm import RegisteredServer, run_server


class Letters(RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return message

    def shout(self, message: bytes) -> bytes:
        return message.upper()

    def fail(self, message: bytes) -> bytes:
        raise KeyError(message.decode())

    def odd(self, message: bytes) -> bytes:
        """Fails on odd numbers."""
        if int(message) % 2:
            raise ValueError(f"{int(message)} is odd")
        return message

    def text(self, message: bytes) -> object:
        """Returns a str, which is a mistake."""
        return message.decode()

    def nap(self, message: bytes) -> bytes:
        """Sleep for the given number of seconds."""
        if message != b"0":
            time.sleep(float(message))
        return message

    def step(self, message: bytes) -> bytes:
        """Take 10 ms, so that a job of few messages lasts long enough for a fault."""
        time.sleep(0.01)
        return message

    def attend(self, message: bytes) -> None:
        """Run until the message is cancelled."""
        self.store.put("attend", b"began")
        while not self.message.cancelled:
            time.sleep(0.01)
        self.store.put("attend", b"ended")

    async def doze(self, message: bytes) -> bytes:
        await asyncio.sleep(float(message))
        return message

    def pid(self, message: bytes) -> bytes:
        return str(os.getpid()).encode()

    def die(self, message: bytes) -> bytes:
        os._exit(7)


if __name__ == "__main__":
    run_server(Letters, "letters", None)
