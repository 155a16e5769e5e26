"""The server of the model and of the soak test. It logs each entry to and exit from its functions."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from contextlib import contextmanager

import palm

TIMEOUT_S = 2
SLOTS = {"pooled": 2, "timed_pool": 2, "waits": 3, "child": 1}
"""The concurrency of each function that does not run on the main thread."""

FUNCTIONS = ("plain", "once", "retried", "timed", *SLOTS)


class Worker(palm.RegisteredServer):
    """The payload is an order: `{"name": ..., "seconds": [one for each stage], "raises": ..., "parents": [ids]}`. Each
    stage passes it on, with its own index added to `done`. With `"reports": True`, it sets its progress before and
    after its work.
    """

    def plain(self, order: dict) -> dict:
        with self._run("plain", order) as seconds:
            time.sleep(seconds)
        return order

    @palm.function(at_most_once=True)
    def once(self, order: dict) -> dict:
        with self._run("once", order) as seconds:
            time.sleep(seconds)
        return order

    @palm.function(retries=2, backoff=1)
    def retried(self, order: dict) -> dict:
        with self._run("retried", order) as seconds:
            time.sleep(seconds)
        return order

    @palm.function(timeout=TIMEOUT_S)
    def timed(self, order: dict) -> dict:
        with self._run("timed", order) as seconds:
            time.sleep(seconds)
        return order

    @palm.function(concurrency=SLOTS["pooled"])
    def pooled(self, order: dict) -> dict:
        with self._run("pooled", order) as seconds:
            for parent in order.get("parents", ()):
                self._read(order["name"], parent)
            time.sleep(seconds)
        return order

    @palm.function(concurrency=SLOTS["timed_pool"], timeout=TIMEOUT_S, retries=1, backoff=1, retry_on=TimeoutError)
    def timed_pool(self, order: dict) -> dict:
        with self._run("timed_pool", order) as seconds:
            time.sleep(seconds)
        return order

    @palm.function(concurrency=SLOTS["waits"])
    async def waits(self, order: dict) -> dict:
        with self._run("waits", order) as seconds:
            await asyncio.sleep(seconds)
        return order

    @palm.function(process=True)
    def child(self, order: dict) -> dict:
        with self._run("child", order) as seconds:
            time.sleep(seconds)
        return order

    def terminate(self, order: dict) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(900)

    @contextmanager
    def _run(self, function: str, order: dict):
        order.setdefault("name", self.message.id)
        stage = len(order.setdefault("done", []))
        run = os.urandom(8).hex()
        self._log(
            event="enter",
            run=run,
            task=order["name"],
            stage=stage,
            function=function,
            is_own=self.message.id == order["name"] and self.message.headers.get("owner") == order.get("owner"),
            caller=self.message.caller,
            checkpoint=self.message.progress,
        )
        has_finished = False
        try:
            self._report(order, [run, "begun"])
            yield order["seconds"][stage]
            self._report(order, [run, "worked"])
            if order.get("raises") == stage and self.message.tries < 2:
                raise ConnectionError("down")
            order["done"].append(stage)
            has_finished = True
        finally:
            self._log(event="exit", run=run, has_finished=has_finished)

    def _report(self, order: dict, value: list[str]) -> None:
        if order.get("reports"):
            self.message.set_progress(value)
            self._log(event="progress", value=value)

    def _read(self, name: str, parent: str) -> None:
        try:
            self.get_task(parent).info()
        except palm.NoSuchTask:
            self._log(event="missing", task=name, parent=parent)
        except palm.JournalError:
            pass

    def _log(self, **fields: object) -> None:
        with open(os.environ["WORKLOAD_LOG"], "a") as log:
            log.write(
                json.dumps({"at": time.time(), "process": str(os.getpid()), "worker": os.getpgrp(), **fields}) + "\n"
            )
