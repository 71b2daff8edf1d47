"""The actuator for processes on this machine.

The nodes must outlive the autoscaler, so it does not start them itself. It keeps one empty file for
each shard and edge node in a directory, and `kvorum up --autoscale` runs what the files name.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from kvorum.autoscaler.actuators import Instance
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.placement.topology import ClusterMap

_SHARD_FILE: Final = re.compile(r"shard-([0-9]{1,5})-[0-9a-f]+")


class FleetDirectory:
    """The files that request local nodes. Methods raise `UnavailableError` if it is unusable."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def shards(self) -> list[Instance]:
        """Return the requested shards in ascending order."""
        with self._errors():
            matches = [_SHARD_FILE.fullmatch(file.name) for file in self.path.iterdir()]
        found = (Instance(match[0], int(match[1])) for match in matches if match)
        return sorted(found, key=lambda one: (one.shard, one.id))

    def request(self, shards: Collection[int]) -> None:
        """Request those of `shards` that are not requested yet."""
        with self._errors():
            for shard in set(shards) - {one.shard for one in self.shards()}:
                (self.path / f"shard-{shard}-{secrets.token_hex(8)}").touch()

    def remove(self, name: str) -> None:
        """Withdraw a request."""
        with self._errors():
            (self.path / name).unlink(missing_ok=True)

    def edges(self) -> int:
        """Return the requested number of edge nodes."""
        return len(list(self.path.glob("edge-*")))

    def set_edges(self, count: int) -> None:
        """Request a number of edge nodes."""
        current = self.edges()
        with self._errors():
            for number in range(current, count):
                (self.path / f"edge-{number}").touch()
        for number in reversed(range(count, current)):
            self.remove(f"edge-{number}")

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UnavailableError(f"cannot use {self.path}: {error.strerror}") from error


class LocalActuator:
    """Requests nodes from `kvorum up --autoscale`."""

    def __init__(self, directory: Path) -> None:
        self._fleet = FleetDirectory(directory)

    async def check(self, cluster_map: ClusterMap, *, resumes: bool = False) -> None:  # noqa: ARG002  # the interface
        """See `Actuator.check`."""
        if not (self._fleet.path.is_dir() and self._fleet.shards()):
            raise InvalidArgumentError(
                f"{self._fleet.path} lists no shards",
                field="local_dir",
                hint="run `kvorum up --autoscale`, which sets it",
            )

    async def instances(self) -> Sequence[Instance]:
        """See `Actuator.instances`."""
        return self._fleet.shards()

    async def provide(self, shards: Collection[int], zones: Sequence[str]) -> None:  # noqa: ARG002  # a request covers all zones
        """See `Actuator.provide`."""
        self._fleet.request(shards)

    async def stop(self, instances: Sequence[Instance]) -> None:
        """See `Actuator.stop`."""
        for instance in instances:
            self._fleet.remove(instance.id)

    async def scale_edges(self, count: int) -> None:
        """See `Actuator.scale_edges`."""
        self._fleet.set_edges(count)
