"""gRPC channels whose address and certificates can change under the stubs made from them.

gRPC fixes both when a channel is created, so a long-lived channel could not reconnect after its
peer moved, its certificate expired or its CA was replaced. It also backs off for up to two minutes,
without an option to change that, while a DNS name does not resolve, as when a pod is recreated.

Nor does it show its sockets, or ask before it reconnects. So a channel to loopback without TLS is
tied to one listening socket of a trusted user, and each call first checks that this still listens.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import time
from collections.abc import Callable, Sequence
from functools import partialmethod
from typing import Any, Final, NamedTuple, Self, cast

import grpc
import grpc.aio

from kvorum.core.errors import UnavailableError
from kvorum.core.parsing.values import dial_address
from kvorum.system import local_peers, machine_paths
from kvorum.system.grpc_poller import forget_closed_loops, make_poller_nonblocking
from kvorum.system.tls_files import TlsFiles, TlsMaterial

# At its default level, gRPC logs each failed TLS handshake, without the peer or a remedy. The
# caller gets an error that has both; see `kvorum.v1.status`. It is read at the first use.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

Options = Sequence[tuple[str, Any]]

FIXED_WINDOW_OPTIONS: Final = (
    # BDP probing would grow each stream's window, and its buffers, to the network's capacity, and
    # answer occasional messages with a ping each. A window that grows with the message being read
    # is just as fast.
    ("grpc.http2.bdp_probe", 0),
    # Bytes a peer may send before the message length has been read. With HTTP/2's 64 KiB, it would
    # stall for a window update on every message.
    ("grpc.http2.lookahead_bytes", 256 << 10),
)
RESOLVE_S: Final = 2.0
"""Seconds between fresh resolutions of a name while its channel cannot connect."""
_SERVER_NAME: Final = "grpc.ssl_target_name_override"
_NOWHERE: Final = "127.0.0.1:0"
"""No program can listen here, so calls fail just as those to a node that is down."""
_NOWHERE_OPTIONS: Final = (("grpc.enable_http_proxy", 0),)


def channel_credentials(material: TlsMaterial) -> grpc.ChannelCredentials:
    """Return the gRPC credentials of a caller."""
    return grpc.ssl_channel_credentials(material.ca, material.key, material.cert)


def open_channel(
    address: str, tls: TlsFiles | TlsMaterial | None, options: Options, *, any_owner: bool = False
) -> grpc.aio.Channel:
    """Return a channel that follows certificate files, has fixed ones, or does not use TLS.

    `any_owner` is for a server that is no node: on loopback, any user may then run it.
    """
    return cast("grpc.aio.Channel", ReopeningChannel(address, tls, options, any_owner=any_owner))


def _fixed_channel(address: str, tls: TlsMaterial | None, options: Options) -> grpc.aio.Channel:
    target = dial_address(address)
    if tls is None:
        channel = grpc.aio.insecure_channel(target, options=options)
    else:
        if target != address and _SERVER_NAME not in dict(options):
            options = (*options, (_SERVER_NAME, address.rpartition(":")[0]))
        channel = grpc.aio.secure_channel(target, channel_credentials(tls), options=options)
    make_poller_nonblocking()
    forget_closed_loops()
    return channel


def _is_name(address: str) -> bool:
    """Return whether the host of an address is a name whose IP address can change."""
    host, _ = _split(address)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host != "localhost"
    return False


def _split(address: str) -> tuple[str, str]:
    host, _, port = dial_address(address).rpartition(":")
    return host.strip("[]"), port


def _needs_owner_check(address: str) -> bool:
    return local_peers.needs_owner_check(_split(address)[0])


def check_owner(address: str) -> None:
    """Raise `UnavailableError` if calls without TLS fail because another user has `address`."""
    host, port = _split(address)
    if local_peers.needs_owner_check(host):
        local_peers.find_listener(host, int(port))


class _Listener(NamedTuple):
    """A gRPC target. The inode tells its socket from a later one."""

    target: str
    inode: int


def _find_listener(host: str, port: int) -> _Listener | None:
    """Return a trusted user's listener on loopback, or in a container the host's relay to it."""
    if found := local_peers.find_listener(host, port):
        ip = found.ip  # "localhost" has a second address, which any user could take
        return _Listener(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}", found.inode)
    path = local_peers.SOCKET_DIRECTORY / machine_paths.relay_name(port)
    try:
        status = path.lstat()
    except OSError:
        return None
    return _Listener(f"unix:{path}", status.st_ino) if local_peers.is_owner(status.st_uid) else None


def is_relayed(address: str) -> bool:
    """Return whether calls without TLS to an address leave this container through a relay."""
    host, port = _split(address)
    with contextlib.suppress(UnavailableError):
        found = _find_listener(host, int(port)) if _needs_owner_check(address) else None
        return found is not None and found.target.startswith("unix:")
    return False


class _Generation:
    """A gRPC channel with one address, and one version of the certificates or one listener."""

    def __init__(
        self, address: str, material: TlsMaterial | None, options: Options, *, any_owner: bool
    ) -> None:
        self.material = material
        self.is_local = material is None and not any_owner and _needs_owner_check(address)
        self._host, self._port = _split(address)
        self._listener = self._find_listener()
        if self.is_local:
            address, options = self._local_target(options)
        self.channel = _fixed_channel(address, material, options)
        self.is_named = _is_name(address)
        self.opened_s = time.monotonic()
        self.calls = 0
        self.is_replaced = False
        self.closing: asyncio.Task[None] | None = None

    def _local_target(self, options: Options) -> tuple[str, Options]:
        if self._listener is None:
            return _NOWHERE, _NOWHERE_OPTIONS
        # gRPC would repeat a call that a stopping node refuses, on a new connection.
        without_retries = {**dict(options), "grpc.enable_retries": 0}
        return self._listener.target, tuple(without_retries.items())

    def has_new_listener(self) -> bool:
        """Return whether its trusted listener has gone, or one has come."""
        return self._find_listener() != self._listener

    def _find_listener(self) -> _Listener | None:
        if self.is_local:
            with contextlib.suppress(UnavailableError):  # see `check_owner`
                return _find_listener(self._host, int(self._port))
        return None

    @property
    def is_closed(self) -> bool:
        return self.closing is not None and self.closing.done()

    def call_done(self, _: object) -> None:
        self.calls -= 1
        self.close_if_unused()

    def close_if_unused(self) -> None:
        if self.is_replaced and not self.calls and self.closing is None:
            self.closing = asyncio.get_running_loop().create_task(self.channel.close())


class ReopeningChannel:
    """The part of `grpc.aio.Channel` that stubs and connection pools use.

    While it is connected it reads no file. Otherwise each call checks `files` first, and changed
    ones replace the underlying channel. While calls to a DNS name fail, a spare channel resolves it
    anew and takes over once it has connected, so that they fail fast until then. A replaced channel
    stays open until its calls end: closing it would raise `CancelledError` in the tasks that wait
    for them.
    """

    def __init__(
        self,
        address: str,
        files: TlsFiles | TlsMaterial | None,
        options: Options,
        *,
        any_owner: bool = False,
    ) -> None:
        self._address = address
        self._any_owner = any_owner
        self._files = files if isinstance(files, TlsFiles) else None
        self._options = options
        material = files.current() if isinstance(files, TlsFiles) else files
        self._generation = _Generation(address, material, options, any_owner=any_owner)
        self._spare: _Generation | None = None
        self._replaced: list[_Generation] = []
        self._closed = False

    def reopen(self, address: str | None = None) -> None:
        """Use a new connection for later calls, to `address` if one is given."""
        if self._closed:
            return
        self._address = address or self._address
        self._drop_spare()
        self._retire(self._generation)
        self._generation = self._open()

    def _open(self) -> _Generation:
        material = self._files.loaded if self._files else self._generation.material
        return _Generation(self._address, material, self._options, any_owner=self._any_owner)

    def _retire(self, old: _Generation) -> None:
        self._replaced = [old, *(one for one in self._replaced if not one.is_closed)]
        old.is_replaced = True
        old.close_if_unused()

    def _drop_spare(self) -> None:
        if self._spare is not None:
            self._retire(self._spare)
            self._spare = None

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connectivity of the channel that the next call would use."""
        state = self._generation.channel.get_state()
        if state is grpc.ChannelConnectivity.READY and self._generation.is_local:
            return state  # a call checks the listener anyway
        return self._current().channel.get_state(try_to_connect)

    async def close(self, grace: float | None = None) -> None:
        """Close all underlying channels, cancelling their calls after `grace` seconds."""
        self._closed = True
        self._drop_spare()
        for generation in (*self._replaced, self._generation):
            generation.is_replaced = False  # its cancelled calls must not start another close
            await (generation.closing or generation.channel.close(grace))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _current(self) -> _Generation:
        current = self._generation
        if not self._closed and current.has_new_listener():
            self.reopen()
            return self._generation
        if self._closed or not (self._files or current.is_named):
            return current
        state = current.channel.get_state()
        if state is grpc.ChannelConnectivity.READY:
            self._drop_spare()
        elif self._files is not None and self._files.current() is not current.material:
            self.reopen()
        elif state is grpc.ChannelConnectivity.TRANSIENT_FAILURE and current.is_named:
            self._resolve_anew()
        return self._generation

    def _resolve_anew(self) -> None:
        spare = self._spare or self._generation
        state = spare.channel.get_state(try_to_connect=True)
        if state is grpc.ChannelConnectivity.READY and self._spare is not None:
            self._retire(self._generation)
            self._generation, self._spare = self._spare, None
        elif (
            state is grpc.ChannelConnectivity.TRANSIENT_FAILURE
            and time.monotonic() - spare.opened_s >= RESOLVE_S
        ):
            self._drop_spare()
            self._spare = self._open()
            self._spare.channel.get_state(try_to_connect=True)

    def _method(self, kind: str, *args: object, **kwargs: object) -> Callable[..., grpc.aio.Call]:
        bound: tuple[_Generation, Any] | None = None
        # Generated stubs ask gRPC to register their methods. On a channel that is closed by then,
        # grpcio 1.86 does that in freed memory.
        kwargs.pop("_registered_method", None)

        def start(*call_args: object, **call_kwargs: object) -> grpc.aio.Call:
            nonlocal bound
            generation = self._current()
            if bound is None or bound[0] is not generation:
                bound = generation, getattr(generation.channel, kind)(*args, **kwargs)
            if generation.is_local:  # a call that waited would go to the next listener, unchecked
                call_kwargs["wait_for_ready"] = False
            call: grpc.aio.Call = bound[1](*call_args, **call_kwargs)
            generation.calls += 1
            call.add_done_callback(generation.call_done)
            return call

        return start

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")
