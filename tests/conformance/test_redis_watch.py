"""A command aborts a `WATCH` in the simulated Redis exactly if it does so in redis-server."""

from __future__ import annotations

import shlex
from contextlib import suppress
from itertools import product

import pytest
import redis
from fakeredis._commands import SUPPORTED_COMMANDS

from palm import RegisteredServer
from palm.testing import Simulation

KEYS = ("k", "other", "missing")

# Each entry has the commands that fill the keys, and the commands to compare. `a|b` stands for one command with each
# alternative, and `_` for no argument. KEY is a key that exists, or one that does not. Commands that the
# installed redis-server lacks are left out. So are XDELEX and XCFGSET of a missing key, which fakeredis creates.
COMMANDS = {
    "SET k 1; SET other 1 EX 1000": """
        SET KEY 1|2 _|NX|XX|GET|KEEPTTL
        SETNX|GETSET|APPEND|MSET|MSETNX KEY 1|''
        MSET|MSETNX k 1 missing 1
        SETEX|PSETEX KEY 100000|0 1
        INCR|DECR|GETDEL|DEL|UNLINK KEY
        INCRBY|DECRBY|INCRBYFLOAT KEY 0|1|x
        MSETEX 1 KEY 1 _|NX|XX
        SETRANGE KEY 0 1|2|''
        SETBIT KEY 0|7|100 0|1
        BITFIELD KEY GET u8 0
        BITFIELD KEY SET|INCRBY u8 0|64 0|49
        BITFIELD KEY OVERFLOW FAIL INCRBY u8 0 1000
        BITFIELD KEY INCRBY u8 0 1 INCRBY u8 0 -1
        BITOP AND|NOT KEY other|missing
        PERSIST KEY|other
        GETEX KEY|other _|PERSIST
        GETEX KEY EX|EXAT 1000
        EXPIRE|PEXPIRE KEY|other -1|5000000 _|NX|XX|GT|LT
        EXPIREAT|PEXPIREAT KEY 1|9000000000000
        RENAME|RENAMENX KEY KEY|other
        COPY KEY KEY|other _|REPLACE
        COPY KEY k DB 1
        MOVE KEY 0|1
        SWAPDB 0|2 0|1
        FLUSHDB|FLUSHALL
        RESTORE KEY 0 DUMPED|garbage _|REPLACE
        LPUSH|SADD|PFADD|ZREM|HDEL k a
        FUNCTION FLUSH
        FUNCTION LOAD|DELETE|RESTORE garbage
    """,
    "RPUSH k 1 2; RPUSH other 1": """
        LPUSH|RPUSH|LPUSHX|RPUSHX KEY 1
        LPOP|RPOP KEY _|0|5
        BLPOP|BRPOP KEY other 1
        LMPOP 2 KEY other|missing LEFT|RIGHT
        BLMPOP 1 2 KEY other LEFT COUNT 1|5
        LINSERT KEY BEFORE 1|9 3
        LSET KEY 0|9 1|3
        LREM KEY 0 1|9
        LTRIM KEY 0|1|5 -1
        RPOPLPUSH KEY|other KEY|other
        LMOVE KEY KEY|other LEFT LEFT|RIGHT
        BRPOPLPUSH k KEY|other 1
        BLMOVE k KEY|other LEFT LEFT 1
        SORT KEY
        SORT KEY STORE KEY|other
    """,
    "SADD k a b; SADD other a": """
        SADD|SREM KEY a|z _|b
        SPOP KEY _|0|5
        SMOVE KEY KEY|other a|b|z
        SDIFFSTORE|SINTERSTORE|SUNIONSTORE KEY KEY _|other
    """,
    "HSET k a 1 b 1; HEXPIRE k 1000 FIELDS 1 b": """
        HSET|HMSET|HSETNX|HINCRBY|HINCRBYFLOAT KEY a|z 0|1|x
        HDEL KEY a|z
        HEXPIRE|HPEXPIRE KEY 0|5000000 _|NX|XX FIELDS 1 a|b|z
        HEXPIREAT|HPEXPIREAT KEY 1|9000000000 FIELDS 1 a|z
        HPERSIST|HGETDEL KEY FIELDS 1 a|b|z
        HGETEX KEY _|PERSIST FIELDS 1 a|b|z
        HGETEX KEY EX 50 FIELDS 1 a|z
        HSETEX KEY _|FNX|FXX FIELDS 1 a|z 1
    """,
    "ZADD k 1 a 2 b; ZADD other 1 a": """
        ZADD KEY _|NX|XX|GT|LT|CH|INCR 0|1|2 a|z
        ZADD k 5 a 1 a
        ZINCRBY KEY 0|1 a|z
        ZREM KEY a|z
        ZPOPMIN|ZPOPMAX KEY _|0|5
        BZPOPMIN|BZPOPMAX KEY other 1
        ZMPOP 2 KEY other|missing MIN|MAX
        BZMPOP 1 2 KEY other MIN
        ZREMRANGEBYRANK|ZREMRANGEBYSCORE KEY 1|8 9
        ZREMRANGEBYLEX KEY [a|[z +
        ZDIFFSTORE|ZINTERSTORE|ZUNIONSTORE KEY 2 KEY other|missing
        ZRANGESTORE KEY KEY 0|8 9
    """,
    "GEOADD k 10 10 a; GEOADD other 10 10 a": """
        GEOADD KEY _|NX|XX|CH 10|11 10 a|z
        GEORADIUS KEY 10 10 1 km
        GEORADIUS KEY 10|50 10 1 km STORE|STOREDIST other|missing
        GEORADIUSBYMEMBER KEY a 1 km STORE other|missing
        GEOSEARCHSTORE other|missing KEY FROMLONLAT 10|50 10 BYRADIUS 1 km
    """,
    "PFADD k a b; PFADD other a": """
        PFADD KEY _|a|z
        PFMERGE KEY _|other|missing
    """,
    "XADD k 1-0 a 1; XADD k 2-0 a 1; XGROUP CREATE k g 0; XREADGROUP GROUP g c COUNT 1 STREAMS k >": """
        XADD KEY _|NOMKSTREAM 1-0|3-0 a 1
        XADD KEY MAXLEN 0|2 3-0 a 1
        XDEL KEY 1-0|9-0 _|2-0
        XTRIM KEY MAXLEN|MINID 0|2|9
        XDELEX k _|ACKED IDS 1 1-0|9-0
        XACKDEL KEY g IDS 1 1-0|2-0|9-0
        XCFGSET k IDMP-DURATION 50
        XIDMPRECORD KEY producer id 1-0
        XNACK KEY g FAIL IDS 1 1-0|9-0
        XSETID KEY 2-0|9-0
        XACK KEY g 1-0|9-0
        XCLAIM|XAUTOCLAIM KEY g c|d 0 1-0|9-0
        XREADGROUP GROUP g c|d STREAMS KEY >|0
        XGROUP CREATE KEY g|h 0 _|MKSTREAM
        XGROUP SETID KEY g 0
        XGROUP DESTROY KEY g|h
        XGROUP CREATECONSUMER|DELCONSUMER KEY g c|d
    """,
    "ARSET k 0 a b": """
        ARSET|ARMSET KEY 0|9 a
        ARINSERT KEY a
        ARRING KEY 2 a
        ARDEL|ARSEEK KEY 0|9
        ARDELRANGE KEY 0|8 9
        SET|SREM k a
    """,
    "XGROUP CREATE k g 0 MKSTREAM": """
        DEL|UNLINK|PERSIST k
        EXPIRE|RENAME|COPY|MOVE|XDEL k 1
        XTRIM k MAXLEN 0
        XGROUP CREATE k h 0
    """,
}


def expand(patterns):
    for pattern in patterns.strip().splitlines():
        choices = [word.replace("KEY", "k|missing").split("|") for word in shlex.split(pattern)]
        for words in product(*choices):
            yield [word for word in words if word != "_"]


def ask(connection, *commands):
    """Send the commands at once, and return the last reply, or None after an error."""
    connection.send_packed_command(connection.pack_commands(commands))
    for _ in commands:
        reply = None
        with suppress(redis.ResponseError):
            reply = connection.read_response()
    return reply


def aborted_watches(client, setup, commands):
    """Return, for each command, the keys whose watchers it aborts."""
    writer, *others = [client.connection_pool.get_connection() for _ in range(1 + len(KEYS))]
    watchers, aborted = dict(zip(KEYS, others, strict=True)), {}
    for command in commands:
        ask(writer, ["FLUSHALL"], *map(str.split, setup.split(";")))
        for key, watcher in watchers.items():
            ask(watcher, ["WATCH", key])
        ask(writer, [ask(writer, ["DUMP", "k"]) if word == "DUMPED" else word for word in command])
        aborted[shlex.join(command)] = [key for key in KEYS if ask(watchers[key], ["MULTI"], ["EXEC"]) is None]
    return aborted


def differences(real, simulated, setup, commands):
    known = {name.partition("|")[0] for name in real.acl_cat("write")}
    commands = [command for command in commands if command[0].lower() in known]
    expected, found = aborted_watches(real, setup, commands), aborted_watches(simulated, setup, commands)
    assert any(expected.values()) and not all(expected.values())
    return [f"{text}: aborts {found[text]}, not {keys}" for text, keys in expected.items() if found[text] != keys]


@pytest.mark.parametrize("setup", COMMANDS, ids=lambda setup: setup.split()[0])
def test_command_aborts_the_same_watches(redis_url, setup):
    with redis.Redis.from_url(redis_url) as real, Simulation() as sim:
        found = differences(real, sim.redis("redis://cache"), setup, list(expand(COMMANDS[setup])))
    assert not found, "\n".join(found)


def test_every_writing_command_of_both_is_compared(redis_url):
    with redis.Redis.from_url(redis_url) as real:
        writing = {name.replace("|", " ") for name in real.acl_cat("write")}
    commands = [command for patterns in COMMANDS.values() for command in expand(patterns)]
    compared = {" ".join(command[:length]).lower() for command in commands for length in (1, 2)}
    assert len(writing) > 90
    too_new = {"delex", "increx"}  # for the version that fakeredis imitates by default
    assert writing.intersection(SUPPORTED_COMMANDS) - compared <= too_new


def test_scripts_and_transactions_of_a_server_abort_likewise():
    class Racer(RegisteredServer):
        def race(self, payload) -> list[bool]:
            watcher, writer = redis.Connection(host="cache"), redis.Connection(host="cache")

            def aborts(key, *commands):
                ask(watcher, ["WATCH", key])
                ask(writer, *commands)
                return ask(watcher, ["MULTI"], ["EXEC"]) is None

            ask(writer, ["SADD", "set", 1], ["XADD", "stream", "1-0", "a", 1], ["RPUSH", "list", 1])
            return [
                aborts("set", ["EVAL", "redis.call('SADD', 'set', 1)", 0]),
                aborts("set", ["SADD", "set", 2], ["SADD", "set", 2]),
                aborts("stream", ["MULTI"], ["XDEL", "stream", "1-0"], ["EXEC"]),
                aborts("list", ["BLMPOP", 0, 1, "list", "LEFT"]),
                aborts("list", ["FLUSHALL"]),  # the emptied list is gone
            ]

    with Simulation() as sim:
        sim.redis("redis://cache")
        sim.serve(Racer)
        assert sim.client().call("racer.race", b"", returns=list[bool]) == [False, True, True, True, False]
