"""A shopping basket per user, kept in the store session that each job names.

palm run examples/sessions/basket.py
"""

from palm import RegisteredServer, run_server


class Basket(RegisteredServer):
    def put(self, message):
        self.session.put(message.decode(), b"1")
        return b"%d" % len(self.session.list())


if __name__ == "__main__":
    run_server(Basket, "basket", ["put"])
