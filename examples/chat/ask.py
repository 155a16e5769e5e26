"""Prints an answer from chat.py as it is generated: `python ask.py What is the capital of France?`"""

import sys

from palm import Client


def main(client, question):
    text = ""
    for piece in client.stream("chat.answer", question, returns=str):
        print(piece, end="", flush=True)
        text += piece
    print()
    return text


if __name__ == "__main__":
    with Client() as client:
        main(client, " ".join(sys.argv[1:]) or "What is the capital of France?")
