"""Servers for the scenarios in scenarios/flow. They split lines into words, filter them and join them again."""

from palm import RegisteredServer, SinkServer, SourceServer


class Lines(RegisteredServer):
    def split(self, message):
        """Yield one result per word, and none for a blank line."""
        yield from message.split()


class Words(RegisteredServer):
    def shout(self, message):
        return message.upper()

    def long(self, message):
        return message if len(message) > 40 else None

    def short(self, message):
        return message if len(message) <= 40 else None


class Tee(SourceServer):
    def copy(self, message):
        return message


class Pairs(SinkServer):
    join = "zip"

    def both(self, parts):
        return b" / ".join(part or b"" for part in parts)
