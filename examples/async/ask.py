"""Asks the desk for prices. Start `palm run desk.py stock.py`, then run `python ask.py`."""

from palm import Client


def main(client):
    total = client.call("desk.price_all", b"rope tar lamp")
    return [*client.map([b"rope", b"tar"], "desk.price", ordered=True), total]


if __name__ == "__main__":
    with Client() as client:
        for line in main(client):
            print(line.decode())
