"""A server that forks, starts processes and sets signals like an ordinary program: `palm run ordinary.py`."""

import multiprocessing
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor

import palm
from palm import RegisteredServer


def leave(code):
    sys.exit(code)


def square(number):
    return number * number


def ask(endpoint):
    with palm.Client(endpoint, timeout=60) as client:
        return client.call("ordinary.pid", b"")


class Ordinary(RegisteredServer):
    def __init__(self):
        self.data = sqlite3.connect(":memory:")  # usable only in the thread that created it
        self.data.execute("CREATE TABLE seen (message BLOB)")
        self.local = threading.local()
        self.local.name = b"made in __init__"
        self.ended = 0
        signal.signal(signal.SIGCHLD, self.child_ended)

    def child_ended(self, number, frame):
        self.ended += 1

    def on_start(self):
        self.data.execute("INSERT INTO seen VALUES ('on_start')")

    def pid(self, message):
        return b"%d" % os.getpid()

    def add(self, message):
        self.data.execute("INSERT INTO seen VALUES (?)", (message,))
        [count] = self.data.execute("SELECT count(*) FROM seen").fetchone()
        return b"%d %s" % (count, self.local.name)

    def alarm(self, message):
        """Use an alarm as a timeout, and report how many child exits were signalled."""

        def on_alarm(number, frame):
            raise TimeoutError

        signal.signal(signal.SIGALRM, on_alarm)
        before = self.ended
        subprocess.run(["true"], check=True)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        try:
            time.sleep(60)
        except TimeoutError:
            return b"rang after %d" % (self.ended - before)

    def logs(self, message):
        self.log.warning("." * 1000)
        return message

    def ends(self, message):
        """Return the exit codes of children that exit by themselves and of children that are terminated."""
        multiprocessing.set_forkserver_preload(["palm.public"])  # or each child would import it again
        context = multiprocessing.get_context(message.decode())
        codes = []
        for code in (0, 3):
            child = context.Process(target=leave, args=(code,))
            child.start()
            child.join()
            codes.append(child.exitcode)
        for _ in range(4):
            child = context.Process(target=time.sleep, args=(600,))
            child.start()
            child.terminate()
            child.join()
            codes.append(child.exitcode)
        return repr(codes).encode()

    async def ends_async(self, message):
        return self.ends(message)

    def pools(self, message):
        context = multiprocessing.get_context(message.decode())
        with context.Pool(1) as pool, ProcessPoolExecutor(1, mp_context=context) as executor:
            return repr([pool.map(square, range(4)), list(executor.map(square, range(4)))]).encode()

    async def asks(self, message):
        """Call the server from a forked child with its own client."""
        with multiprocessing.get_context("fork").Pool(1) as pool:
            return pool.apply(ask, [message.decode()])

    def commands(self, message):
        """Start one command directly, and one through a fork that runs Python code."""
        codes = []
        for prepare in (None, os.getpid):
            child = subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE, preexec_fn=prepare)
            child.terminate()
            codes.append(child.wait())
        return repr(codes).encode()

    def forks(self, message):
        """Fork five children, each of which ends as the message says."""
        codes = []
        for number in range(5):
            child = os.fork()
            if not child:
                return self.end_forked_child(message, number)
            codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        return repr(codes).encode()

    async def forks_async(self, message):
        return self.forks(message)

    @palm.function(process=True)
    def forks_in_child(self, message):
        return self.forks(message)

    def end_forked_child(self, message, number):
        match message:
            case b"_exit":
                os._exit(number)
            case b"exit":
                sys.exit(number)
            case b"exit with text":
                sys.exit(str(number))
            case b"raise":
                raise ValueError("in a child")
        return b"%d" % number

    def stays(self, message):
        """Fork a child that outlives its parent."""
        child = os.fork()
        if not child:
            os.setsid()
            time.sleep(600)
        return b"%d" % child

    @palm.function(process=True)
    def starts_grandchildren(self, message):
        """Start grandchildren, which multiprocessing forbids in its daemon processes."""
        forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        forked.start()
        return b"%d %d" % (forked.pid, subprocess.Popen(["sleep", "600"]).pid)
