"""Runs generated programs in the simulator of whichever release is on the path, and prints what they did.

A program is a JSON object, one on each line of standard input. This script uses only the API of release 0.4.0, except
for the option `cancellable`. Every step takes whole seconds and callers leave between them, so that no outcome depends
on a race.
"""

import asyncio
import contextvars
import gc
import inspect
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import palm
from palm.gateway.problems import status_of
from palm.testing import simulate

EFFECTS: list[str] = []
RETURNS: list[float] = []
"""The times at which the program's function returned."""
HOLD = b"hold"
"""A payload that keeps a batch function busy, so that the next two messages share a batch."""
LOOP_S = 55
"""How long the step "loop" lasts if no call raises."""

OPTIONS = {
    "threaded": {"concurrency": 4},
    "retried": {"retries": 1},
    "child": {"process": True},
    "child generator": {"process": True},
    "batch": {"batch": 2},
    "async limited": {"concurrency": 4},
    "async batch": {"batch": 2},
}


class Back:
    """The functions that nested calls reach. Most take two seconds."""

    def plain(self, label: str) -> str:
        time.sleep(2)
        EFFECTS.append(f"{label} done")
        return "whole"

    async def awaiting(self, label: str) -> str:
        await asyncio.sleep(2)
        EFFECTS.append(f"{label} done")
        return "whole"

    def lines(self, label: str) -> Iterator[str]:
        time.sleep(1)
        yield "whole"
        time.sleep(1)
        EFFECTS.append(f"{label} done")

    @palm.function(process=True, concurrency=4)
    def child(self, label: str) -> str:
        return Back.plain(self, label)

    @palm.function(concurrency=8)
    def polling(self, label: str) -> str:
        return Back._poll(self, label, 2)

    @palm.function(concurrency=8)
    def polling_long(self, label: str) -> str:
        return Back._poll(self, label, 15)

    async def slow(self, label: str) -> str:
        await asyncio.sleep(55)
        return "whole"

    def _poll(self, label, seconds):
        for _ in range(10 * seconds):
            time.sleep(0.1)
            if self.message.cancelled:
                EFFECTS.append(f"{label} stopped")
                return "partial"
        EFFECTS.append(f"{label} done")
        return "whole"

    @palm.function(process=True, concurrency=4)
    def polling_child(self, label: str) -> str:
        return Back.polling(self, label)

    async def polling_deeper(self, label: str) -> str:
        return await self.acall("leaf.polling", label, returns=str)

    @palm.function(concurrency=8)
    def plain_deeper(self, label: str) -> str:
        return self.call("leaf.awaiting", label, returns=str)

    def echo(self, label: str) -> str:
        return label


def route_to(callee):
    if callee == "missing":
        return "missing.plain"
    return ["leaf.echo", "back.polling"] if callee == "polling_later" else f"back.{callee}"


def blocking_step(server, step, callee, label):
    def call():
        EFFECTS.append(f"{label} got {server.call(route_to(callee), label, returns=str)}")

    if step == "call":
        call()
    elif step == "loop":
        for _ in range(LOOP_S):
            server.call("back.echo", label)
            time.sleep(1)
    elif step == "stream":
        [line] = server.remote(Back.lines, server="back")(label)
        EFFECTS.append(f"{label} got {line}")
    elif step == "background":
        threading.Thread(target=contextvars.copy_context().run, args=(quietly, call)).start()
        time.sleep(1)
    elif step == "pool":
        with ThreadPoolExecutor() as pool:
            pool.submit(contextvars.copy_context().run, call).result()
    elif step == "store":
        time.sleep(1)
        server.store.put(label, b"")
        EFFECTS.append(f"{label} stored")
    elif step == "raise":
        raise ValueError(label)
    else:
        time.sleep(1)
        EFFECTS.append(f"{label} wrote")


def quietly(function):
    with suppress(palm.PalmError):
        function()


async def async_step(server, step, callee, label):
    async def call(label=label):
        EFFECTS.append(f"{label} got {await server.acall(route_to(callee), label, returns=str)}")

    turn = asyncio.Semaphore(1)

    async def call_in_turn(label):
        async with turn:
            await call(label)

    async def transfer():
        for effect in ("debit", "credit"):
            await server.acall("back.awaiting", f"{label}b {effect}")

    if step == "call":
        await call()
    elif step == "loop":
        for _ in range(LOOP_S):
            await server.acall("back.echo", label)
            await asyncio.sleep(1)
    elif step == "gather in wait_for":
        await asyncio.wait_for(asyncio.gather(call()), 100)
    elif step == "wait":
        [task], _ = await asyncio.wait([asyncio.create_task(call())])
        task.result()
    elif step == "as_completed":
        for next_call in asyncio.as_completed([call()]):
            await next_call
    elif step == "group with semaphore":
        async with asyncio.TaskGroup() as group:
            for letter in "ab":
                group.create_task(call_in_turn(f"{label}{letter}"))
    elif step == "stream":
        [line] = [line async for line in server.aremote(Back.lines, server="back")(label)]
        EFFECTS.append(f"{label} got {line}")
    elif step == "gather":
        await asyncio.gather(call(f"{label}a"), call(f"{label}b"))
    elif step == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(call())
    elif step == "group with sibling":
        async with asyncio.TaskGroup() as group:
            group.create_task(call())
            group.create_task(transfer())
    elif step == "group with body":
        async with asyncio.TaskGroup() as group:
            group.create_task(call())
            await transfer()
    elif step == "task":
        await asyncio.create_task(call())
    elif step == "tasks":
        tasks = [asyncio.create_task(call(f"{label}{letter}")) for letter in "ab"]
        await asyncio.gather(*tasks)
    elif step == "wait_for":
        await asyncio.wait_for(call(), 40)
    elif step == "to_thread":
        await asyncio.to_thread(blocking_step, server, "call", callee, label)
    elif step == "shield":
        await asyncio.shield(call())
    elif step in ("shared", "shared gather", "shared wait_for"):
        name = f"shared{label[label.index(' ') :]}"
        if name not in server.kept:
            server.kept[name] = (asyncio.gather if step == "shared gather" else asyncio.create_task)(call(name))
        await (asyncio.wait_for(server.kept[name], 40) if step == "shared wait_for" else server.kept[name])
    elif step == "store":
        await asyncio.sleep(1)
        await server.astore.put(label, b"")
        EFFECTS.append(f"{label} stored")
    elif step == "background":
        server.kept[label] = asyncio.create_task(call())
        await asyncio.sleep(1)
    elif step == "raise":
        raise ValueError(label)
    else:
        await asyncio.sleep(9 if step == "idle" else 1)
        EFFECTS.append(f"{label} wrote")


def function_of(program):
    """Return the function that performs the program's steps, and then its clean-up in a `finally` block."""
    form = program["form"]

    def steps(server, part, who):
        for index, (step, callee) in enumerate(program[part]):
            if step == "poll" and server.message.cancelled:
                return
            yield server, step, callee, f"{who} {part}{index}"

    def generator(self, who):
        try:
            for step in steps(self, "body", who.decode()):
                blocking_step(*step)
                yield b"item"
        finally:
            for step in steps(self, "finally", who.decode()):
                blocking_step(*step)

    async def async_generator(self, who):
        try:
            for step in steps(self, "body", who.decode()):
                await async_step(*step)
                yield b"item"
        finally:
            for step in steps(self, "finally", who.decode()):
                await async_step(*step)

    def plain(self, who):
        try:
            return b"%d" % len(list(generator(self, who)))
        finally:
            RETURNS.append(time.monotonic())

    async def awaiting(self, who):
        try:
            return b"%d" % len([item async for item in async_generator(self, who)])
        finally:
            RETURNS.append(time.monotonic())

    def batch(self, callers):
        if callers == [HOLD]:
            time.sleep(0.2)
            return callers
        return [plain(self, b"+".join(callers))] * len(callers)

    async def async_batch(self, callers):
        if callers == [HOLD]:
            await asyncio.sleep(0.2)
            return callers
        return [await awaiting(self, b"+".join(callers))] * len(callers)

    special = {"generator": generator, "child generator": generator, "async generator": async_generator}
    special |= {"batch": batch, "async batch": async_batch}
    return special.get(form, awaiting if form.startswith("async") else plain)


def front_of(program):
    """Return a server of the program's kind, whose function `work` runs the program."""
    kind, function = getattr(palm, program["kind"]), function_of(program)

    def reduce(self, one, other):
        return function(self, other)

    def update(self, state, who):
        return who, function(self, who)

    async def async_update(self, state, who):
        return who, await function(self, who)

    def around(self, call):
        yield

    members = {"work": function}
    if kind is palm.ScatterGatherServer:
        members |= {"scatter": lambda self, who: iter([who]), "gather": lambda self, parts: parts[0]}
    elif kind is palm.ReduceServer:
        members = {"work": reduce}
    elif kind is palm.WindowedServer:
        members = {"work": reduce, "key": lambda self, who: who, "time": lambda self, who: 0}
        members["window"] = palm.Window(60)
    elif kind is palm.KeyedServer:
        members = {"work": async_update if program["form"].startswith("async") else update}
        members["key"] = lambda self, who: who
    if program["has_middleware"]:
        members["around"] = palm.middleware(around)
    options = dict(OPTIONS.get(program["form"], {}))
    if program["has_partner"]:
        options["concurrency"] = 1
    if "cancellable" in inspect.signature(palm.function).parameters:
        options["cancellable"] = program["cancellable"]
    members["work"] = palm.function(**options)(members["work"])
    return type("Front", (kind,), {"__module__": __name__, "kept": {}, **members})


def describe(outcome):
    if isinstance(outcome, palm.PalmError):
        kind = getattr(outcome, "kind", "")
        return f"{type(outcome).__name__} {kind} definite={outcome.definite} status={status_of(outcome)}"
    return repr(outcome)


async def send(client, program, who, leaving=""):
    """Send one message in the way that the program's kind of server needs, and describe its outcome."""
    limit = {leaving: program["leave_s"]} if leaving in ("timeout", "deadline") else {}
    copies = 2 if program["kind"] in ("ReduceServer", "WindowedServer") else 1
    try:
        if program["kind"] in ("KeyedServer", "WindowedServer"):
            await client.run(who.decode(), [who] * copies, "front.work")
            return "ran"
        if program["request"] == "job":
            return describe(
                [result async for result in client.submit(client.job([who] * copies, "front.work", **limit))]
            )
        if program["request"] == "stream":
            return describe([result async for result in client.stream("front.work", who, **limit)])
        return describe(await client.call("front.work", who, **limit))
    except palm.PalmError as error:
        return describe(error)


def run_calls(program):
    """Run a function for a caller that may leave, and for others that stay. A partner shares the first one's batch."""
    leaving, outcomes = program["leaving"], {}

    async def others():
        await asyncio.sleep(0.2)
        for who in ("second", "third"):
            outcomes[who] = await send(staying, program, who.encode())

    async def main():
        if program["has_partner"]:
            holder = asyncio.create_task(client.call("front.work", HOLD))
            await asyncio.sleep(0.1)
        bystanders = asyncio.create_task(others() if program["has_others"] else asyncio.sleep(0))
        first = asyncio.create_task(send(client, program, b"first", leaving))
        partner = asyncio.create_task(send(client, program, b"partner")) if program["has_partner"] else None
        if leaving in ("cancel", "die"):
            await asyncio.sleep(program["leave_s"])
            if leaving == "die":
                sim.crash(client)
            first.cancel()
        else:
            outcomes["first"] = await first
        del first  # dropping a job's iterator cancels the job
        await bystanders
        if partner is not None:
            outcomes["partner"] = await partner
            await holder
        left_at = time.monotonic()
        while program.get("is_timed") and not RETURNS:
            await asyncio.sleep(1)
        count = -1
        while count != len(EFFECTS):
            count = len(EFFECTS)
            await asyncio.sleep(longest_silence_s)
        return {"busy_s": round(RETURNS[0] - left_at)} if program.get("is_timed") else {}

    longest_silence_s = 10 if ["idle"] in [step[:1] for step in program["body"] + program["finally"]] else 4
    back = type("Back", (Back, getattr(palm, program["back_kind"])), {"__module__": __name__})
    with simulate(front_of(program), name="front", instances=1, seed=0) as sim:
        callees = {callee for _, callee in program["body"] + program["finally"]}
        sim.serve(back, name="back", instances=1 if program["back_kind"] == "RegisteredServer" else 2)
        if callees & {"polling_deeper", "plain_deeper", "polling_later"}:
            sim.serve(type("Leaf", (Back, palm.RegisteredServer), {"__module__": __name__}), name="leaf")
        client, staying = sim.async_client(name="first"), sim.async_client(name="others", timeout=200)
        return sim.complete(main()) | {"effects": sorted(EFFECTS), "outcomes": outcomes}


class Splitter(palm.RegisteredServer):
    def split(self, payload):
        yield from (b"10", payload)


def run_job(program):
    """Run a job with messages that cannot be decoded, that raise, or that kill their process."""

    def check(number: int) -> int:
        if number == -1:
            raise ValueError("bad")
        if number == -2:
            os._exit(1)
        return number

    def plain(self, number: int) -> int:
        return check(number)

    async def awaiting(self, number: int) -> int:
        return check(number)

    def generator(self, number: int) -> Iterator[int]:
        yield check(number)

    def batch(self, numbers: list[int]) -> list[int]:
        return [check(number) for number in numbers]

    def reduce(self, one: int, other: int) -> int:
        return check(one) + check(other)

    def key(self, number: int) -> str:
        return str((check(number) if program["checked_in"] == "key" else number) % 2)

    def scatter(self, number: int) -> Iterator[int]:
        yield number

    def gather(self, numbers: list[int]) -> int:
        return numbers[0]

    kind, form = getattr(palm, program["kind"]), program["form"]
    members = {"work": {"async": awaiting, "generator": generator, "batch": batch}.get(form, plain)}
    if kind is palm.ReduceServer:
        members = {"work": reduce, "key": key}
        if form == "child":  # a reduction in child processes takes only bytes
            members["work"] = lambda self, one, other: b"%d" % reduce(self, int(one), int(other))
            members["key"] = lambda self, number: key(self, int(number))
    elif kind is palm.ScatterGatherServer:
        members |= {"scatter": scatter, "gather": gather}
    members["work"] = palm.function(**OPTIONS.get(form, {}))(members["work"])
    with simulate(
        type("Front", (kind,), {"__module__": __name__, **members}), name="front", instances=2, seed=0
    ) as sim:

        def supervise():
            for instance in ("front[0]", "front[1]"):
                if not sim.instance(instance).is_up:
                    sim.restart(instance)
            sim.at(sim.now + 1, supervise)

        route = ["front.work"]
        if program["is_split"]:
            sim.serve(Splitter, name="splitter")
            route.insert(0, "splitter.split")
        client = sim.client(timeout=200)
        sim.let_servers_start()
        supervise()
        payloads = [payload.encode() for payload in program["payloads"]]
        job = client.job(payloads, route, errors="yield", at_most_once=program["at_most_once"])
        results = sorted(map(describe, client.submit(job)))
        letters = sorted(letter.payload.decode() for letter in job.dead_letters)
        return {"results": results, "dead letters": letters, "ledger": list(job.ledger)}


if __name__ == "__main__":
    logging.disable()
    gc.set_threshold(200_000)
    for line in sys.stdin:
        program = json.loads(line)
        EFFECTS.clear()
        RETURNS.clear()
        print(json.dumps((run_job if "payloads" in program else run_calls)(program)), flush=True)
