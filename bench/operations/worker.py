"""The calling process. It runs in the installation that is measured, a baseline's too."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.operations import interfaces
from bench.operations.plain_grpc import PlainGrpc, StrongGrpc
from bench.operations.workload import (
    CALL_S,
    FINGERPRINT,
    Interface,
    Size,
    Times,
    measure,
)
from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy
from kvorum.client.prompts import PromptStore

POLICIES: Final = {
    "hosts": NamespacePolicy(locality="host"),
    "eventual": NamespacePolicy(locality="spread"),
    "strong": NamespacePolicy(tier="strong"),
}
INTERFACES: Final = ("gRPC", "Client", "AsyncClient", "Redis port", "command")


class Worker:
    """Has each interface to each kind of namespace."""

    def __init__(self, targets: Mapping[str, Any]) -> None:
        self._targets = targets
        self._endpoints = ",".join(targets["members"])
        self._loop = asyncio.new_event_loop()
        self._opened: dict[tuple[str, str], Interface] = {}
        self._zone, self._address = self._find_leader()

    def _find_leader(self) -> tuple[str, str]:
        """Return the zone and address of the shard's leader. Elsewhere, calls are forwarded."""
        with Client(self._endpoints, namespace="status", fingerprint=FINGERPRINT) as client:
            client.connect(CALL_S)
            for node in client.status():
                if any(one.group == "shard-0" and one.role == "leader" for one in node.groups):
                    return node.info.zone, node.info.address
        raise RuntimeError("the shard has no leader")

    def measure(self, tier: str, name: str, size: Size, seconds: float) -> tuple[Times, Times]:
        """Return the times of an interface, and those of its floor if that has the same client."""
        if name == "Redis port" and tier != "eventual":
            return {}, {}
        interface = self._interface(tier, name)
        # The commands for files have a namespace of their own, on the eventual tier.
        skipped = ("store", "lookup", "fetch") if name == "command" and tier != "eventual" else ()
        times = measure(interface, size, seconds, skipped)
        peer: Interface
        if isinstance(interface, interfaces.Resp):
            peer = interfaces.Resp(self._targets["redis"]["port"], lambda: None)
        elif isinstance(interface, PlainGrpc):
            digest = FINGERPRINT.digest()
            peer = echo = type(interface)(self._targets["echo"], "echo", digest, lambda: None)
            echo.replay(interface)
        else:
            return times, {}
        return times, measure(peer, size, seconds / 2)

    def _interface(self, tier: str, name: str) -> Any:  # noqa: ANN401  # the class of that name
        if (tier, name) not in self._opened:
            self._opened[tier, name] = self._open(tier, name)
        return self._opened[tier, name]

    def _arguments(self, tier: str, policy: NamespacePolicy, namespace: str) -> dict[str, Any]:
        settings = ClientSettings(host=self._targets["host"] if tier == "hosts" else "")
        common = {"fingerprint": FINGERPRINT, "zone": self._zone, "settings": settings}
        return {"namespace": namespace, "policy": policy, **common}

    def _open(self, tier: str, name: str) -> Interface:
        policy, namespace = POLICIES[tier], tier
        if name == "gRPC" and tier != "strong":  # so that its client needs only one member
            policy, namespace = replace(policy, replicas=3), f"{tier}-everywhere"
        arguments = self._arguments(tier, policy, namespace)
        client = Client(self._endpoints, **arguments)
        client.connect(CALL_S)
        settle = partial(interfaces.wait_replicated, client)
        has_erasure = importlib.util.find_spec("kvorum.core.owners") is not None
        match name:
            case "gRPC":
                kind = StrongGrpc if tier == "strong" else PlainGrpc
                return kind(self._address, namespace, FINGERPRINT.digest(), settle)
            case "Client" if has_erasure:
                return interfaces.ErasingClient(client, settle, PromptStore(self._endpoints))
            case "Client":
                return interfaces.PythonClient(client, settle)
            case "AsyncClient":
                other = AsyncClient(self._endpoints, **arguments)
                self._loop.run_until_complete(other.connect(CALL_S))
                return interfaces.PythonClient(other, settle, self._loop.run_until_complete)
            case "Redis port":
                return interfaces.Resp(self._targets["resp_port"], settle)
        line = interfaces.FullCommandLine if has_erasure else interfaces.CommandLine
        scratch = Path(self._targets["scratch"])
        return line(self._endpoints, namespace, self._interface(tier, "Client"), scratch)


def main() -> None:
    """Read the targets and then the cells from standard input, one line of JSON each."""
    worker = Worker(json.loads(sys.stdin.readline()))
    for line in sys.stdin:
        tier, name, size, seconds = json.loads(line)
        print(json.dumps(worker.measure(tier, name, Size(*size), seconds)), flush=True)


if __name__ == "__main__":
    main()
