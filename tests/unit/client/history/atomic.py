"""Generates histories of an atomic register whose requests may be lost or delayed."""

from __future__ import annotations

import random

from kvorum.client.history import Kind, Operation, Outcome


class Register:
    """An atomic register that clients use at random, with timeouts and refusals."""

    def __init__(self, random: random.Random, *, plain: bool, lost: float, silent: float) -> None:
        self.random = random
        self.plain = plain
        self.lost = lost
        self.silent = silent
        self.digest: str | None = None
        self.version = 0
        self.newest = 0
        self.made = 0

    def operation(self, client: str, begin: int, end: int) -> Operation:
        """Return a random operation that takes effect after all earlier ones."""
        kinds = [Kind.GET, Kind.PUT] if self.plain else [one for one in Kind if one != "truncated"]
        op = self.random.choice(kinds)
        fate = self.random.random()
        present = self.version if self.digest is not None else 0
        expected_version = self.random.choice([present, max(self.newest - 1, 0)])
        if_version = expected_version if op in ("put_if_version", "delete_if_version") else None
        self.made += 1
        digest = f"v{self.made}" if "put" in op else self.digest if op is Kind.GET else None
        version: int | None = present if op is Kind.GET else None
        outcome = Outcome.OK
        if op is not Kind.GET:
            refused = (op is Kind.PUT_IF_ABSENT and present) or (
                if_version is not None and if_version != present
            )
            if refused:
                outcome, version = Outcome.FAIL, present
            elif fate >= self.lost / 2:  # otherwise the request was lost
                version = self.write(op, digest)
        if fate < self.lost:
            outcome, version = Outcome.UNKNOWN, None
        elif fate < self.lost + self.silent:
            version = None if outcome is not Outcome.FAIL else version
        return Operation(
            op=op, key="k", digest=digest, version=version, if_version=if_version, invoke_ns=begin,
            complete_ns=None if outcome is Outcome.UNKNOWN else end, outcome=outcome, client=client,
        )  # fmt: skip

    def write(self, op: Kind, digest: str | None) -> int:
        self.newest += self.random.choice([1, 1, 3])
        deletes = op in (Kind.DELETE, Kind.DELETE_IF_VERSION)
        self.digest, self.version = (None, 0) if deletes else (digest, self.newest)
        return self.newest


def made(
    seed: int, count: int, clients: int, *, plain: bool, lost: float = 0.2, silent: float = 0.2
) -> list[Operation]:
    """Return the history that the clients of one register recorded.

    Args:
        seed: seeds all randomness.
        count: the number of operations.
        clients: the number of concurrent clients.
        plain: whether to use only reads and unconditional writes.
        lost: share of operations of unknown outcome; half of them took effect.
        silent: share of the others whose response has no version.
    """
    rng = random.Random(seed)
    register = Register(rng, plain=plain, lost=lost, silent=silent)
    free = dict.fromkeys((f"c{number}" for number in range(clients)), 0)
    spans = []
    for _ in range(count):
        client = rng.choice(list(free))
        begin = free[client] + rng.randrange(1, 20)
        at = begin + rng.randrange(0, 30)
        end = at + rng.randrange(0, 30)
        free[client] = end
        spans.append((at, begin, end, client))
    return [
        register.operation(client, 4 * begin, 4 * end) for _, begin, end, client in sorted(spans)
    ]
