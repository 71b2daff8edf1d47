"""Sends the same random commands to Redis and to the nodes of a cluster, and compares replies."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack

from tests.integration.resp.support import MIB, Wire

KEYS = [b"", b"\0\xff\r\n", b"a*b", b"[x]", b"K", b"k" * 4096, *(b"k%d" % n for n in range(12))]
PATTERNS = [
    "*",
    "k?",
    "k1*",
    "*[0-4]",
    "k[^1-3]",
    "a\\*b",
    "\\[x\\]",
    "*k*1*",
    "k[9-5]",
    "[",
    "k[1",
]
NOT_INTEGERS = ["", "x", "1.5", " 1", "+1", "01", "-0", 2**63, -(2**63) - 1]
EXTREMES = [0, -1, -(2**63), 2**63 - 1, 2**62]
COMMANDS = [
    "GET",
    "MGET",
    "EXISTS",
    "STRLEN",
    "TYPE",
    "TTL",
    "PTTL",
    "SET",
    "SETNX",
    "SETEX",
    "PSETEX",
    "MSET",
    "DEL",
    "UNLINK",
    "EXPIRE",
    "PEXPIRE",
    "PERSIST",
    "ECHO",
    "PING",
    "DBSIZE",
]
STEP_S = 10_000
"""Lifetimes are multiples of this, so that the time between two servers' replies cannot matter."""


class Commands:
    """Draws commands, a good part of them invalid."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self._lifetimes = self.random.sample(range(1, 100_000), 99_999)  # no ties for GT and LT

    def key(self):
        return self.random.choice(KEYS)

    def value(self):
        sizes = {0: 5, 1: 5, 20: 60, 5_000: 10, 200_000: 3, MIB: 0.5, 2 * MIB + 1: 0.5}
        (size,) = self.random.choices(list(sizes), list(sizes.values()))
        return self.random.randbytes(size)

    def lifetime(self, unit):
        if self.random.random() < 0.2:
            return self.random.choice(NOT_INTEGERS + EXTREMES[: 4 if "P" in unit else 5])
        seconds = self._lifetimes.pop() * STEP_S + ("AT" in unit) * int(time.time())
        return seconds * (1_000 if "P" in unit else 1)

    def set_options(self):
        options = []
        for _ in range(self.random.choice([0, 0, 1, 1, 1, 2, 2, 3])):
            units = ["EX", "PX", "EX", "px", "EXAT", "PXAT"]
            name = self.random.choice(["NX", "XX", "nx", *units, "KEEPTTL", "GET", "get", "BAD"])
            has_amount = name.upper()[:2] in ("EX", "PX") and self.random.random() < 0.95
            options += [name, self.lifetime(name.upper())] if has_amount else [name]
        return options

    def several(self, draw):
        return [word for _ in range(self.random.randint(1, 5)) for word in draw()]

    def valid_arity(self):
        key, choice = self.key(), self.random.choice
        flags = self.random.choices(["NX", "XX", "GT", "lt", "BAD"], k=choice([0, 0, 1, 1, 2]))
        draws = [
            *[lambda: ["SET", key, self.value(), *self.set_options()]] * 6,
            *[lambda: [choice(["GET", "get", "STRLEN", "TYPE", "TTL", "PTTL"]), key]] * 6,
            *[lambda: [choice(["MGET", "EXISTS"]), *self.several(lambda: [self.key()])]] * 2,
            lambda: [choice(["DEL", "UNLINK"]), *self.several(lambda: [self.key()])],
            lambda: ["MSET", *self.several(lambda: [self.key(), self.value()])],
            lambda: ["SETNX", key, self.value()],
            lambda: ["SETEX", key, self.lifetime("EX"), self.value()],
            lambda: ["PSETEX", key, self.lifetime("PX"), self.value()],
            lambda: ["EXPIRE", key, self.lifetime("EX"), *flags],
            lambda: ["PEXPIRE", key, self.lifetime("PX"), *flags],
            lambda: ["PERSIST", key],
            lambda: [choice(["PING", "ECHO"]), self.value()],
            lambda: choice(self.others()),
        ]
        return choice(draws)()

    def others(self):
        return [
            *(["PING"], ["DBSIZE"], ["NOSUCH", "a", "b" * 200, "c"], ["no\r\nsuch"]),
            *(["SELECT", 16], ["SELECT", -1], ["SELECT", "x"], ["SELECT"], ["FLUSHDB", "x"]),
            *(["HELLO", 4], ["HELLO", "x"], ["HELLO", 3, "x"], ["AUTH"], ["AUTH", "a", "b", "c"]),
            *(["AUTH", "nobody", "x"], ["CLIENT"], ["CLIENT", "x"], ["CLIENT", "SETNAME"]),
            *(["CLIENT", "SETNAME", "a b"], ["CLIENT", "GETNAME"], ["CLIENT", "ID", 1]),
            *(["SCAN", "x"], ["SCAN", 0, "COUNT", 0], ["SCAN", 0, "COUNT", "x"], ["SCAN", 0, "x"]),
            *(["CONFIG", "GET"], ["CONFIG", "GET", "append?nly"], ["CONFIG", "GET", "nosuch"]),
            *(["COMMAND", "x"], ["COMMAND", "INFO", "nosuch"], ["COMMAND", "COUNT", 1]),
        ]

    def one(self):
        if self.random.random() < 0.05:
            return [self.random.choice(COMMANDS), *[self.key()] * self.random.randint(0, 4)]
        return self.valid_arity()

    def pipeline(self):
        commands = [self.one() for _ in range(self.random.choice([1, 1, 1, 3, 10, 30]))]
        if self.random.random() < 0.15:
            commands = [one for one in commands if one[0] != "AUTH"]  # only Redis queues it
            commands = [["MULTI"], *commands, [self.random.choice(["EXEC"] * 3 + ["DISCARD"])]]
        return commands + self.random.choice([[]] * 30 + [[["EXEC"]], [["DISCARD"]]])


def _comparable(commands, replies):
    """Return the replies with remaining lifetimes rounded to whole steps."""
    queued, found = [], []
    for words, reply in zip(commands, replies, strict=True):
        if reply == "QUEUED":
            queued.append(words)
        if words[0] == "EXEC" and isinstance(reply, list):
            found.append(_comparable(queued, reply))
        elif words[0] in ("TTL", "PTTL") and isinstance(reply, int) and reply > 0:
            found.append(round(reply / STEP_S / (1_000 if words[0] == "PTTL" else 1)) * STEP_S)
        else:
            found.append(reply)
    return found


def _both(pair, commands):
    """Send commands to both servers, and return their number if the replies are equal."""
    expected, actual = (_comparable(commands, wire.pipeline(commands)) for wire in pair)
    for words, one, other in zip(commands, expected, actual, strict=True):
        if one != other:
            raise AssertionError(f"{words!r:.300}\nRedis: {one!r:.600}\nKvorum: {other!r:.600}")
    return len(commands)


def _round(pair, draw):
    chance, choice = draw.random.random(), draw.random.choice
    if chance < 0.01:
        return _both(pair, [["FLUSHDB"]])
    if chance < 0.04:
        return _both(pair, [["SELECT", choice([0, 0, 15])]])
    if chance < 0.08:
        key = draw.key()
        _both(pair, [choice([["SET", key, "v", "PX", 1], ["PEXPIRE", key, 1]])])
        time.sleep(0.005)
        return 1 + _both(pair, [["EXISTS", key]])
    if chance < 0.14:
        options = ["MATCH", choice(PATTERNS), "COUNT", draw.random.randint(1, 20)]
        expected, actual = (wire.scan(*options) for wire in pair)
        assert sorted(set(expected)) == actual, options
        return 1
    return _both(pair, draw.pipeline())


def compare(redis_endpoint, endpoints, seed, rounds):
    """Return how many commands were compared, or raise `AssertionError` at a difference."""
    draw = Commands(seed)
    with ExitStack() as stack:
        pairs = [
            (stack.enter_context(Wire(redis_endpoint)), stack.enter_context(Wire(endpoint)))
            for endpoint in endpoints
        ]
        for number, pair in enumerate(pairs):
            for wire in pair:
                wire.call("HELLO", 2 + number % 2)
            _both(pair, [["FLUSHALL"], ["CLIENT", "SETNAME", f"connection-{number}"]])
        try:
            return sum(_round(draw.random.choice(pairs), draw) for _ in range(rounds))
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from None
