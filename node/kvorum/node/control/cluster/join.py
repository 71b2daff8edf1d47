"""Obtains the cluster's state before a node starts: from its disk, a running member or the file.

A new member registers with the control group through a seed. It then waits for the other members
of its shard, because the voters of a Raft group are fixed when the group first starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import credentials
from kvorum.node.control.certificates import setting_file_errors
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.cluster.state import FILE, ClusterState, RedactedState
from kvorum.node.runtime import tls_checks
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import Member
from kvorum.system.files import sync_path
from kvorum.system.tls_files import TlsFiles
from kvorum.v1 import cluster_pb2, membership_pb2, membership_pb2_grpc

_LOG: Final = logging.getLogger(__name__)

JOIN_S_MAX: Final = 600.0
"""How long a new node waits for a seed and for the other members of its shard."""
SEEDS_MAX: Final = 16
"""Members of the cluster file that are used as seeds."""
_PROBE_S: Final = 2.0
_CALL_S: Final = 10.0


async def prepare(
    config: NodeConfig, file: ClusterFile | None, peer_token: str | None, incarnation: int
) -> ClusterFile:
    """Store the cluster's state if a running cluster has one; return the file to start with.

    Raises:
        InvalidArgumentError: a setting is missing, or the node cannot join as configured.
        KvorumError: the seeds rejected the node or did not respond within `JOIN_S_MAX`.
    """
    state = ClusterState.load(config.state_folder)
    if state is not None and state.retired and config.discard_retired_state:
        _discard(config)
        state = None
    if state is None:
        token = peer_token or (file and file.peer_token)
        if not token or not (file or config.join):
            raise InvalidArgumentError(
                f"{config.state_folder} holds no cluster state",
                field="--cluster",
                hint="pass --cluster FILE, or --join ADDRESS with --peer-token-file FILE",
            )
        channels = PeerChannels(config, token, _tls_files(config))
        try:
            state = await _Joiner(config, file, channels, incarnation).run()
        finally:
            await channels.close()
        if state is not None:
            _save(state, config)
    found = state.bootstrap if file is None and state is not None else file
    assert found is not None  # noqa: S101  # only a member of the file can bootstrap
    return replace(found, peer_token=peer_token) if peer_token else found


def seeds_of(config: NodeConfig, file: ClusterFile | None) -> Sequence[str]:
    """Return the addresses at which a host or an edge looks for its cluster."""
    members = sorted(file.map.members if file else (), key=lambda one: one.shard)
    return config.seeds or [one.address for one in members[:SEEDS_MAX]]


async def discover(
    config: NodeConfig, file: ClusterFile | None, read_token: Callable[[], str]
) -> RedactedState:
    """Return a running cluster's state to a host or an edge, which does not become a member.

    Raises:
        InvalidArgumentError: a setting is missing, or the file contradicts the state.
        KvorumError: the seeds rejected the node or did not respond within `JOIN_S_MAX`.
    """
    token, seeds = read_token(), seeds_of(config, file)
    if not token or not seeds:
        raise InvalidArgumentError(
            "the cluster is not specified",
            field="--cluster",
            hint="pass --join ADDRESS with --host-token-file FILE",
        )
    channels, retries = PeerChannels(config, token, _tls_files(config)), _Retries()
    response = None
    try:
        while response is None:
            # Checking a cluster file takes the whole state, whose secrets that file has anyway.
            as_host = file is None or token != file.peer_token
            request = membership_pb2.JoinRequest(context=request_context(b""), as_host=as_host)
            try:
                _, response = await first_response(channels, seeds, request, credentials(token))
            except KvorumError as error:
                await retries.wait(error, may_need_tls=not config.tls)
                with contextlib.suppress(KvorumError):  # its file is being replaced
                    token = read_token()
    finally:
        await channels.close()
    return redacted_state(response, file, token)


def redacted_state(
    response: membership_pb2.JoinResponse, file: ClusterFile | None, token: str
) -> RedactedState:
    """Return the state in a response to a host or an edge, or raise `InvalidArgumentError`."""
    if response.host_state:
        return RedactedState.decode(response.host_state)
    state = ClusterState.decode(response.state)
    state = state.with_file(file) if file else state
    return replace(state, bootstrap=replace(state.bootstrap, peer_token=token)).redacted()


async def first_response(
    channels: PeerChannels,
    seeds: Iterable[str],
    request: membership_pb2.JoinRequest,
    metadata: Sequence[tuple[str, str]],
) -> tuple[str, membership_pb2.JoinResponse]:
    """Return the first seed that accepts a request, and its response, or raise `KvorumError`."""

    async def probe(seed: str) -> tuple[str, membership_pb2.JoinResponse] | KvorumError:
        try:
            return seed, await _call(channels, seed, request, metadata, _PROBE_S)
        except KvorumError as error:
            return error

    errors: list[KvorumError] = []
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(probe(seed)) for seed in seeds]
        for finished in asyncio.as_completed(tasks):
            found = await finished
            if not isinstance(found, KvorumError):
                for task in tasks:
                    task.cancel()
                return found
            errors.append(found)
    raise max(errors, key=lambda one: one.retryable, default=UnavailableError("no seed"))


async def _call(
    channels: PeerChannels,
    seed: str,
    request: membership_pb2.JoinRequest,
    metadata: Sequence[tuple[str, str]],
    timeout_s: float,
) -> membership_pb2.JoinResponse:
    async with channels.connect(seed) as channel:
        with rpc_errors(seed):
            stub = membership_pb2_grpc.MembershipServiceStub(channel)
            return await stub.Join(request, timeout=timeout_s, metadata=tuple(metadata))


def _tls_files(config: NodeConfig) -> TlsFiles | None:
    if not config.tls:
        return None
    with setting_file_errors(config, "tls_cert", "tls_key", "tls_ca"):
        return tls_checks.node_files(config.tls_cert, config.tls_key, config.tls_ca, (config.name,))


def _check_certificate(config: NodeConfig, member: Member) -> None:
    """Refuse to register a member that its peers could not connect to."""
    names = member.name, split_address(member.address)[0]
    if (files := _tls_files(config)) is not None:
        for name, problem in tls_checks.problems(files.loaded, names).items():
            if name in names:
                raise InvalidArgumentError(f"{config.tls_cert}: {problem}", field="tls_cert")


def _discard(config: NodeConfig) -> None:
    """Empty `state_dir`; the data process then empties the drives.

    The file that records the retirement goes last, in case of a crash.
    """
    marker = config.state_folder / FILE
    drives = [Path(directory).absolute() for directory in config.cold_dirs]
    try:
        for path in config.state_folder.iterdir():
            has_drive = any(drive.is_relative_to(path.absolute()) for drive in drives)
            if has_drive or path == marker or path.name == "lost+found":
                continue
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        sync_path(config.state_folder)
        marker.unlink()
    except OSError as error:
        raise InvalidArgumentError(
            f"cannot delete {error.filename}: {error.strerror}", field="state_dir"
        ) from error
    _LOG.info("discarded the state of a retired member: name=%s", config.name)


def _save(state: ClusterState, config: NodeConfig) -> None:
    try:
        state.save(config.state_folder)
    except OSError as error:
        raise unusable_state(config.state_folder, error) from error


class _Retries:
    """Paces the attempts to join for up to `JOIN_S_MAX`."""

    def __init__(self) -> None:
        self._backoff = Backoff(0.1, 1.0)
        self._ends_s = asyncio.get_running_loop().time() + JOIN_S_MAX
        self._logged = ""

    async def wait(self, error: KvorumError, *, may_need_tls: bool) -> None:
        """Wait until the next attempt, or raise `error` if there is none."""
        is_transient = error.retryable or isinstance(error, OutcomeUnknownError)
        if not is_transient or asyncio.get_running_loop().time() > self._ends_s:
            raise error
        if str(error) != self._logged:
            tls = "; the cluster may require TLS" if may_need_tls else ""
            _LOG.info("waiting to join: %s%s", error, tls)
        self._logged = str(error)
        await asyncio.sleep(self._backoff.next_s())


class _Joiner:
    def __init__(
        self, config: NodeConfig, file: ClusterFile | None, channels: PeerChannels, incarnation: int
    ) -> None:
        self._config = config
        self._file = file
        self._channels = channels
        self._incarnation = incarnation
        members = sorted(file.map.members if file else (), key=lambda one: one.shard)
        self._listed = next((one for one in members if one.name == config.name), None)
        others = [one.address for one in members if one.name != config.name]
        self._seeds = config.seeds or tuple(others[:SEEDS_MAX])
        self._listed_epoch = 0

    async def run(self) -> ClusterState | None:
        """Return the state of the running cluster, or None to bootstrap from the file."""
        if self._listed is None and not (self._config.join or self._config.shard):
            assert self._file is not None  # noqa: S101  # checked by `prepare`
            self._file.map.member(self._config.name)  # raises, naming the members
        retries = _Retries()
        is_found = False
        while True:
            try:
                try:
                    seed, state = await self._find()
                except KvorumError:
                    if self._listed is None or self._config.join or is_found:
                        raise
                    return None
                is_found = True
                return await self._join(seed, state)
            except KvorumError as error:
                await retries.wait(error, may_need_tls=not (is_found or self._config.tls))

    async def _find(self) -> tuple[str, ClusterState]:
        """Return the first seed that responds, and its state."""
        request, channels = membership_pb2.JoinRequest(context=request_context(b"")), self._channels
        seed, response = await first_response(channels, self._seeds, request, channels.metadata)
        return seed, ClusterState.decode(response.state)

    async def _join(self, seed: str, state: ClusterState) -> ClusterState:
        if self._file is not None:
            state.with_file(self._file)
        known = next((one for one in state.map.members if one.name == self._config.name), None)
        member = self._member(self._listed or known)
        if known is None and 0 < self._listed_epoch < state.map.epoch:
            raise InvalidArgumentError(f"{member.name} was retired while it waited", field="shard")
        if known is not None:
            self._listed_epoch = max(self._listed_epoch, state.map.epoch)
        if member != known:
            _check_certificate(self._config, member)
            state = await self._register(seed, member)
            self._listed_epoch = state.map.epoch
            _LOG.info("joined: cluster=%s shard=%d", state.map.cluster, member.shard)
        present = state.map.shard_members(member.shard)
        missing = set(state.map.zones) - {one.zone for one in present}
        if missing and not state.is_fixed(member.shard):
            raise UnavailableError(
                f"shard {member.shard} has no member in zone {', '.join(sorted(missing))} yet"
            )
        return state

    def _member(self, known: Member | None) -> Member:
        config = self._config
        if known is not None:
            zone, shard = config.zone or known.zone, config.shard or known.shard
            return Member(config.name, zone, shard, config.address or known.address)
        settings = {"zone": config.zone, "shard": config.shard}
        for name, value in (settings | {"address": config.address or config.listen}).items():
            if not value:
                raise InvalidArgumentError(
                    f"{config.name} is a new member, and its {name} is not set",
                    field=name,
                    hint="set --zone, --shard (1 or more) and --address",
                )
        return Member(config.name, config.zone, config.shard, config.address or config.listen)

    async def _register(self, seed: str, member: Member) -> ClusterState:
        request = membership_pb2.JoinRequest(
            context=request_context(b""),
            member=cluster_pb2.Member(
                name=member.name,
                zone=member.zone,
                shard=member.shard,
                address=member.address,
                incarnation=self._incarnation,
            ),
            protocol_level=PROTOCOL_LEVEL,
        )
        response = await _call(self._channels, seed, request, self._channels.metadata, _CALL_S)
        return ClusterState.decode(response.state)
