"""Servers with slow functions, which every release can run."""

import os
import time

import palm


def work(message):
    time.sleep(0.02)
    return message + b" %d" % os.getpid()


class Plain(palm.RegisteredServer):
    def work(self, message):
        return work(message)


class Parallel(palm.ButterflyServer):
    def work(self, message):
        return work(message)
