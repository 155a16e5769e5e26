"""Servers for any release, which record their effects as files in the folder that a payload names."""

import os
import time
from pathlib import Path

import palm


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.02)


class Accounts(palm.RegisteredServer):
    def debit(self, folder: str) -> str:
        Path(folder, "started").touch()
        wait_for(Path(folder, "left"))
        time.sleep(1)  # gives a wrong cancellation time to arrive
        Path(folder, "debited").touch()
        return folder

    def credit(self, folder: str) -> str:
        Path(folder, "credited").touch()
        return folder

    @palm.function(process=True)
    def audit(self, folder: str) -> str:
        Path(folder, "started").touch()
        while not (self.message.cancelled or Path(folder, "enough").exists()):
            time.sleep(0.02)
        return "finished"

    def divide(self, number: int) -> int:
        return 6 // number

    @palm.function(process=True)
    def crash(self, number: int) -> int:
        os._exit(1)

    @palm.function(process=True, at_most_once=True)
    def crash_once(self, number: int) -> int:
        os._exit(1)

    @palm.function(process=True, timeout=0.2)
    def hang(self, number: int) -> int:
        time.sleep(60)
        return number


class Bank(palm.RegisteredServer):
    def transfer(self, folder: str) -> str:
        try:
            self.call("accounts.debit", folder)
            return self.call("accounts.credit", folder, returns=str)
        finally:
            Path(folder, "ended").touch()

    def audit(self, folder: str) -> None:
        try:
            outcome = self.call("accounts.audit", folder, returns=str)
        except palm.PalmError as error:
            outcome = type(error).__name__
        Path(folder, outcome).touch()

    def relay(self, request: str) -> int:
        function, number = request.split()
        return self.call(f"accounts.{function}", number, returns=int)
