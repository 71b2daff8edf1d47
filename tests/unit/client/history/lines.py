"""A compact notation for histories, one line per operation.

`p1 0-5 put A v3`: client p1 put the value A from time 0 to 5 and received version 3. `0-` never
completed. A get shows the value that it read, `-` for none. `@2` is the expected version, `!` a
rejection, and `?` an operation that completed with an unknown outcome.
"""

from __future__ import annotations

import re

from kvorum.client.history import Kind, Operation, Outcome

LINE = re.compile(
    r"(?P<client>\w+) +(?P<begin>\d+)-(?P<end>\d*) +(?P<op>\w+)(?P<more>( +[\w@!?-]+)*)\s*$"
)


def operation(line: str, key: str = "k", tier: str = "strong") -> Operation:
    match = LINE.match(line.strip())
    assert match, line
    end = match["end"]
    outcome = Outcome.OK if end else Outcome.UNKNOWN
    digest: str | None = None
    version = if_version = None
    for word in match["more"].split():
        if word == "!":
            outcome = Outcome.FAIL
        elif word == "?":
            outcome = Outcome.UNKNOWN
        elif word.startswith("@"):
            if_version = int(word[1:])
        elif re.fullmatch(r"v\d+", word):
            version = int(word[1:])
        elif word != "-":
            digest = word
    return Operation(
        op=Kind(match["op"]), key=key, digest=digest, version=version, if_version=if_version,
        invoke_ns=int(match["begin"]), complete_ns=int(end) if end else None, outcome=outcome,
        client=match["client"], tier=tier,
    )  # fmt: skip


def history(text: str, tier: str = "strong") -> list[Operation]:
    return [operation(line, tier=tier) for line in text.strip().splitlines() if line.strip()]
