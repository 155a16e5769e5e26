"""Two versions of a server, for a rolling upgrade. The new one accepts both formats and answers in JSON."""

import json

from palm import RegisteredServer, run_server


class Old(RegisteredServer):
    def hello(self, message):
        return b"hello " + message


class New(RegisteredServer):
    """Accepts plain text, like the old version, or JSON."""

    def hello(self, message):
        name = json.loads(message)["name"] if message.startswith(b"{") else message.decode()
        return json.dumps({"greeting": "hello", "name": name}).encode()


if __name__ == "__main__":
    run_server(New, "greet", ["hello"])
