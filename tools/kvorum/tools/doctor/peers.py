"""Calls from the doctor of an engine's first host to those of its other hosts, through the cluster.

Each doctor holds one strong named value, under its node rank, and renews its TTL. The leader's has
its latest request, and a follower's has the response. A missing value means that its doctor ended.

1. A follower copies the leader's random id into its own value.
2. The leader lists the ids of those followers. So neither acts on a value of an earlier run.
3. The leader numbers its requests, and waits for all responses to each.
4. The last doctor to end deletes the namespace.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Self, TypeVar

from kvorum.client import NamedValues, NamespacePolicy, Tier
from kvorum.core.errors import KvorumError, OutcomeUnknownError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.engine.process import REQUEST_S, EngineError

T = TypeVar("T")

_TTL_S: Final = 30.0
_RENEWALS_PER_TTL: Final = 10
_JOIN_S: Final = 600.0
_RESPONSE_S: Final = 300.0
_IDLE_S: Final = 2 * REQUEST_S
_POLL_S: Final = 0.1
_JOIN_HINT: Final = (
    "run this command on every host, with the same cluster, tenant, --nnodes, --master-addr and "
    "--master-port; a doctor whose own host fails a check does not join"
)
_PEER_HINT: Final = "see the output on that host, and then run the command on all hosts again"


class _Peer:
    """Holds this doctor's value while it is entered. Raises `EngineError` and `KvorumError`."""

    def __init__(
        self, connection: ConnectionOptions, namespace: str, rank: int, hosts: int
    ) -> None:
        self._connection = connection
        self._namespace = namespace
        self._name = str(rank)
        self._hosts = hosts
        self._id = secrets.token_hex(8)
        self._lock = threading.Lock()
        """Guards `_state`, and keeps its writes in order."""
        self._state: dict[str, Any] = {"id": self._id, "number": 0}
        self._ended = threading.Event()

    def __enter__(self) -> Self:
        policy = NamespacePolicy(tier=Tier.STRONG)
        with contextlib.ExitStack() as stack:
            client = self._connection.files(self._namespace, create=True, policy=policy)
            stack.callback(client.close)
            self._values = NamedValues(client)
            stack.callback(self._leave)
            self._claim()
            renewer = threading.Thread(target=self._renew, name="doctor-renewer")
            renewer.start()
            stack.callback(renewer.join)
            stack.callback(self._ended.set)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _claim(self) -> None:
        """Take the rank. The value of a killed doctor must expire first."""
        value = json.dumps(self._state).encode()
        problem = f"another doctor still has node rank {self._name}"
        for _ in _polls(2 * _TTL_S, problem, "end it, or give each host its own --node-rank"):
            _retried(lambda: self._values.put(self._name, value, if_absent=True, ttl_s=_TTL_S))
            if self._read(self._name).get("id") == self._id:
                return

    def _renew(self) -> None:
        while not self._ended.wait(_TTL_S / _RENEWALS_PER_TTL):
            with contextlib.suppress(KvorumError):  # the main thread's next call reports it
                self._write()

    def _leave(self) -> None:
        with contextlib.suppress(KvorumError):  # the value expires, and a later run cleans up
            if self._read(self._name).get("id") == self._id:
                self._values.delete(self._name)
            if not any(map(self._read, range(self._hosts))):
                run_admin(self._connection, lambda admin: admin.delete(self._namespace))

    def _write(self, **changes: object) -> None:
        with self._lock:
            self._state.update(changes)
            value = json.dumps(self._state).encode()
            _retried(lambda: self._values.put(self._name, value, ttl_s=_TTL_S))

    def _read(self, rank: int | str) -> dict[str, Any]:
        found = _retried(lambda: self._values.get(str(rank)))
        return {} if found is None else dict(json.loads(found.value))

    def _wait_for(self, rank: int, peer_id: str, number: int, limit_s: float) -> dict[str, Any]:
        """Return a peer's value once it has the request or response of this number."""
        polls = _polls(limit_s, f"the doctor of node rank {rank} has sent nothing", _PEER_HINT)
        while (state := self._read(rank)).get("id") == peer_id:
            if state["number"] >= number:
                return state
            next(polls)
        raise EngineError(
            f"the doctor of node rank {rank} has ended, or lost the cluster", hint=_PEER_HINT
        )


class Leader(_Peer):
    """The doctor of node rank 0."""

    def __init__(self, connection: ConnectionOptions, namespace: str, hosts: int) -> None:
        super().__init__(connection, namespace, 0, hosts)
        self._followers: dict[int, str] = {}

    def join(self) -> None:
        """Wait for the doctors of all other hosts."""
        for rank in range(1, self._hosts):
            for _ in _polls(_JOIN_S, f"the doctor of node rank {rank} has not joined", _JOIN_HINT):
                if (state := self._read(rank)).get("leader") == self._id:
                    self._followers[rank] = state["id"]
                    self._write(followers=list(self._followers.values()))
                    break

    def call(self, action: str, **arguments: object) -> list[str]:
        """Return the lines that all followers respond with, or raise the first one's error."""
        number = self._send(action, arguments)
        lines: list[str] = []
        for rank, peer_id in self._followers.items():
            response = self._wait_for(rank, peer_id, number, _RESPONSE_S)
            if response["error"]:
                raise EngineError(f"node rank {rank}: {response['error']}", hint=response["hint"])
            lines += response["lines"]
        return lines

    def finish(self, action: str, **arguments: object) -> None:
        """Send a last request, and wait until each follower has responded or ended."""
        with contextlib.suppress(KvorumError):  # the followers report that this doctor has ended
            number = self._send(action, arguments)
            for rank, peer_id in self._followers.items():
                with contextlib.suppress(EngineError):
                    self._wait_for(rank, peer_id, number, _RESPONSE_S)

    def _send(self, action: str, arguments: object) -> int:
        number: int = self._state["number"] + 1
        self._write(number=number, action=action, arguments=arguments)
        return number


class Follower(_Peer):
    """The doctor of any other node rank."""

    _received = 0

    def join(self) -> None:
        """Wait until a running leader has listed this doctor."""
        problem = "the doctor of node rank 0, or of another lower rank, has not joined"
        for _ in _polls(_JOIN_S, problem, _JOIN_HINT):
            leader = self._read(0)
            if self._id in leader.get("followers", ()):
                return
            if leader and leader["id"] != self._state.get("leader"):
                self._write(leader=leader["id"])

    def receive(self) -> tuple[str, dict[str, Any]]:
        """Wait for a new request. After another follower's error, one may have been skipped."""
        request = self._wait_for(0, self._state["leader"], self._received + 1, _IDLE_S)
        self._received = request["number"]
        return request["action"], request["arguments"]

    def respond(self, lines: list[str], error: str = "", hint: str = "") -> None:
        """Respond to the last request."""
        self._write(number=self._received, lines=lines, error=error, hint=hint)


def _polls(limit_s: float, problem: str, hint: str) -> Iterator[None]:
    """Yield at intervals, and raise `EngineError` at the limit."""
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        yield
        time.sleep(_POLL_S)
    raise EngineError(f"{problem} after {limit_s:.0f} s", hint=hint)


def _retried(call: Callable[[], T]) -> T:
    """Repeat an idempotent call during a short outage, such as an election."""
    deadline = time.monotonic() + _TTL_S
    while True:
        try:
            return call()
        except KvorumError as error:
            may_retry = error.retryable or isinstance(error, OutcomeUnknownError)
            if not may_retry or time.monotonic() > deadline:
                raise
        time.sleep(_POLL_S)
