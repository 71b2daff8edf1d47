"""Reference checker: tries every order of a short history against its own register model."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.client.history import Kind, Operation, Outcome

Cell = tuple[str | None, int]  # value and version; versions are given by the search


def holds(operations: Sequence[Operation]) -> bool:
    """Return whether some order consistent with real time explains every response.

    A write takes the version in its response. A write without one may take any greater version, so
    the search tries every observed version and one unobserved version.
    """
    seen = {one.version for one in operations if one.version} | {
        one.if_version for one in operations if one.if_version
    }
    return _search(list(operations), (None, 0), 0, sorted(seen))


def _search(left: list[Operation], cell: Cell, last: int, versions: list[int]) -> bool:
    must = [one for one in left if one.outcome is not Outcome.UNKNOWN]
    if not must:
        return True
    first_end = min(one.complete_ns or 0 for one in must)
    for one in left:
        if one.invoke_ns > first_end:
            continue  # a pending operation ended before this one began
        rest = [other for other in left if other is not one]
        for after, newest in _outcomes(one, cell, last, versions):
            if _search(rest, after, newest, versions):
                return True
    return False


def _outcomes(one: Operation, cell: Cell, last: int, versions: list[int]) -> list[tuple[Cell, int]]:
    value, version = cell
    present = version if value is not None else 0
    if one.outcome is Outcome.FAIL:
        expected_version = 0 if one.op is Kind.PUT_IF_ABSENT else one.if_version
        same = (one.version or 0) == present and present != expected_version
        return [(cell, last)] if same else []
    if one.op is Kind.GET:
        same = one.digest == value and (
            one.version is None or value is None or one.version == version
        )
        return [(cell, last)] if same else []
    if one.op is Kind.PUT_IF_ABSENT and value is not None:
        return []
    if one.op in (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION) and present != one.if_version:
        return []
    if one.version is not None:
        given = [one.version] if one.version > last else []
    else:
        given = [number for number in versions if number > last] + [last]  # an unobserved version
    deletes = one.op in (Kind.DELETE, Kind.DELETE_IF_VERSION)
    found = []
    for number in given:
        # An unobserved version lies between two numbers, so no condition can match it.
        unseen = -1 if one.version is None and number == last else number
        found.append(((None, 0) if deletes else (one.digest, unseen), max(last, number)))
    return found
