"""Reads the agent traces of Dynamo and aiperf, whose requests are block hashes in other fields.

Dynamo's frontend writes one event per line. aiperf's format, which is WEKA's, has one record per
session, with the requests of subagents nested in it.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any, Final, TypeAlias, TypeGuard

from kvorum.client.prompts.analysis.block_hashes import (
    HashedRequest,
    parse_ids,
    required_count,
    unexpected,
)
from kvorum.client.prompts.analysis.times import time_of
from kvorum.core.errors import InvalidArgumentError

_Object: TypeAlias = dict[str, Any]

_DYNAMO_SCHEMAS: Final = ("dynamo.request.trace.v1", "dynamo.agent.trace.v1")
_CLOCK_ERROR_MS: Final = 1.0
_SESSION_NUMBERS: Final = itertools.count(1)
"""A session's own `id` may be missing, or be repeated in another file."""


def dynamo_event(record: _Object) -> _Object | None:
    """Return the event in a record of Dynamo's trace. Its file sink wraps each in `event`."""
    event = record["event"] if isinstance(record.get("event"), dict) else record
    is_event = "event_type" in event and str(event.get("schema")).startswith("dynamo.")
    return event if is_event else None


def parse_dynamo(line: int, event: _Object) -> list[HashedRequest]:
    """Return the request of an event, if it has one; raises `InvalidArgumentError`."""
    if event["schema"] not in _DYNAMO_SCHEMAS:
        raise unexpected("schema", event["schema"], _DYNAMO_SCHEMAS[0])
    if event["event_type"] != "request_end":
        return []  # an event of a tool or the router, or the text of a request that is counted
    request = event.get("request")
    replay = request.get("replay") if isinstance(request, dict) else None
    if not isinstance(request, dict) or not isinstance(replay, dict):
        raise unexpected("request.replay", replay, "the prompt's block hashes")
    model = str(request.get("model") or "")
    received = request.get("request_received_ms", event.get("event_time_unix_ms"))
    return [
        HashedRequest(
            line=line,
            model=model,
            scope=hash((model, "")),
            time=time_of({"time": received}),
            tokens=required_count(replay, "input_length"),
            ids=parse_ids(replay, "input_sequence_hashes"),
            id_tokens=required_count(replay, "trace_block_size", minimum=1),
        )
    ]


def is_session(value: object) -> TypeGuard[_Object]:
    """Return whether a value is a session of aiperf's. Older ones have no `hash_id_scope`."""
    if not isinstance(value, dict) or not isinstance(entries := value.get("requests"), list):
        return False
    return "hash_id_scope" in value or any(
        isinstance(one, dict) and ("in" in one or one.get("type") == "subagent") for one in entries
    )


def parse_session(line: int, session: _Object) -> Iterator[HashedRequest | InvalidArgumentError]:
    """Yield the requests of a session, and an error in place of each invalid one.

    Raises:
        InvalidArgumentError: the session's own fields are invalid.
    """
    scope = session.get("hash_id_scope") or "local"
    if scope not in ("local", "global"):
        raise unexpected("hash_id_scope", scope, "local or global")
    id_tokens = required_count(session, "block_size", minimum=1)
    number = next(_SESSION_NUMBERS)
    calls = list(_calls(session, "", ()))
    # Some producers count a subagent's times from its start. Only then can one precede it.
    is_relative = any(
        times[-1] < times[-2] - _CLOCK_ERROR_MS for _, _, times in calls if len(times) > 1
    )
    for place, call, times in calls:
        if not isinstance(call, dict):
            yield unexpected(place, call, "an object")
            continue
        if not 0 <= (time := sum(times) if is_relative else times[-1]) < math.inf:
            yield unexpected(f"{place}.t", call.get("t"), "seconds from the session's start")
            continue
        model = str(call.get("model") or "")
        try:
            tokens = required_count(call, "input_length" if "input_length" in call else "in")
            # As in aiperf, the length decides. Tokens without an id equal no others.
            ids = parse_ids({"hash_ids": []} | call, "hash_ids")[: -(-tokens // id_tokens)]
            yield HashedRequest(
                line=line,
                model=model,
                scope=hash((model, number if scope == "local" else "")),
                time=time,
                tokens=tokens,
                ids=ids,
                id_tokens=id_tokens,
                session=number,
            )
        except InvalidArgumentError as error:
            yield InvalidArgumentError(f"{place}: {error.message}")


def _calls(
    parent: _Object, path: str, starts_ms: tuple[float, ...]
) -> Iterator[tuple[str, object, tuple[float, ...]]]:
    """Yield each call of a model with its place, and the times of its subagents and its own."""
    for at, entry in enumerate(parent["requests"]):
        place = f"{path}requests[{at}]"
        time = entry.get("t") if isinstance(entry, dict) else None
        times_ms = (*starts_ms, 1_000 * time_of({"time": time}))
        if isinstance(entry, dict) and isinstance(entry.get("requests"), list):
            yield from _calls(entry, f"{place}.", times_ms)
        else:
            yield place, entry, times_ms
