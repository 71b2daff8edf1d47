"""Unmodified pysyncobj, with a transport that only records sent messages.

The test of each fix first reproduces the defect here, which shows that the override is needed.
"""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

pysyncobj: Any = importlib.import_module("pysyncobj.syncobj")
replicated: Any = pysyncobj.replicated

NO_OP = b"\x01"


class RecordingTransport(pysyncobj.Transport):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.sent: list[tuple[str, dict[str, Any]]] = []

    def send(self, node: Any, message: Any) -> bool:
        self.sent.append((node.id, dict(message)))
        return True


class Stock(pysyncobj.SyncObj):  # type: ignore[misc]
    """One stock node; its peers are p1, p2, ..."""

    def __init__(self, peers: int = 2, folder: Path | None = None, **conf: Any) -> None:
        self.wire = RecordingTransport()
        self.nodes = {f"p{number}": pysyncobj.Node(f"p{number}") for number in range(1, peers + 1)}
        if folder is not None:
            conf |= {"journalFile": str(folder / "journal"), "fullDumpFile": str(folder / "dump")}
        super().__init__(
            pysyncobj.Node("me"),
            list(self.nodes.values()),
            pysyncobj.SyncObjConf(
                autoTick=False,
                useFork=False,
                raftMinTimeout=500.0,
                raftMaxTimeout=1000.0,
                connectionTimeout=2000.0,
                **conf,
            ),
            nodeClass=pysyncobj.Node,
            transport=self.wire,
        )
        self.values: list[str] = []  # a snapshot has only what is set after its __init__
        for node in self.nodes.values():
            self._SyncObj__onNodeConnected(node)

    @replicated  # type: ignore[untyped-decorator]
    def put(self, value: str) -> None:
        if value == "poison":
            raise KeyError(value)
        self.values.append(value)

    def receive(self, peer: str, **message: Any) -> None:
        self._SyncObj__onMessageReceived(self.nodes[peer], message)

    def campaign(self) -> None:
        self._SyncObj__raftElectionDeadline = 0.0
        self.doTick()

    def lead(self) -> None:
        self.campaign()
        for peer in list(self.nodes)[: len(self.nodes) // 2 + 1]:
            self.receive(peer, type="response_vote", term=self.raftCurrentTerm)
        assert self._isLeader()

    def entries(self, *terms: int) -> None:
        """Let the log end with entries of these terms."""
        for term in terms:
            index = self.log[-1][1] + 1
            self.log.add(NO_OP, index, term)
        self._SyncObj__raftCurrentTerm = max(self.raftCurrentTerm, *terms)

    @property
    def log(self) -> Any:
        return self._SyncObj__raftLog

    def close(self) -> None:
        """Close the journal; the stock library leaves its file to the garbage collector."""
        self.log._destroy()
        self.log._FileJournal__journalFile._ResizableFile__f.close()
