"""A source server that sends even and odd numbers to different branches, and drops everything else."""

from palm import SourceServer, run_server


class Numbers(SourceServer):
    outputs = {"sort": ["even", "odd"]}  # a route with other branches is rejected

    def sort(self, message):
        if not message.isdigit():
            return None  # the message ends here, without a result
        return ("even" if int(message) % 2 == 0 else "odd"), message

    def copy(self, message):
        return message  # to every branch


if __name__ == "__main__":
    run_server(Numbers, "numbers", ["sort", "copy"])
