"""The first stage of the text example: normalizes a line to lower-case words separated by single spaces."""

import re

from palm import RegisteredServer, run_server


class Clean(RegisteredServer):
    def line(self, message):
        words = re.findall(r"[^\W_]+(?:'[^\W_]+)?", message.decode("utf-8", "replace").lower())
        return " ".join(words).encode()


if __name__ == "__main__":
    run_server(Clean, "clean", ["line"])
