"""gRPC channels whose address and certificates can change under the stubs made from them.

gRPC fixes both when a channel is created, so a long-lived channel could not reconnect after its
peer moved, its certificate expired or its CA was replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partialmethod
from typing import Any, Self, cast

import grpc
import grpc.aio

from kvorum.v1.tls_files import TlsFiles, TlsMaterial

Options = Sequence[tuple[str, Any]]


def channel_credentials(material: TlsMaterial) -> grpc.ChannelCredentials:
    """Return the gRPC credentials of a caller."""
    return grpc.ssl_channel_credentials(material.ca, material.key, material.cert)


def open_channel(
    address: str, tls: TlsFiles | TlsMaterial | None, options: Options
) -> grpc.aio.Channel:
    """Return a channel that follows certificate files, has fixed ones, or does not use TLS."""
    if tls is None:
        return grpc.aio.insecure_channel(address, options=options)
    if isinstance(tls, TlsMaterial):
        return grpc.aio.secure_channel(address, channel_credentials(tls), options=options)
    return cast("grpc.aio.Channel", ReopeningChannel(address, tls, options))


class _Generation:
    """A gRPC channel with one address and one version of the certificates."""

    def __init__(self, address: str, material: TlsMaterial | None, options: Options) -> None:
        self.material = material
        self.channel = open_channel(address, material, options)
        self.calls = 0
        self.is_replaced = False
        self.closing: asyncio.Task[None] | None = None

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
    ones replace the underlying channel. A replaced channel stays open until its calls end: closing
    it would raise `CancelledError` in the tasks that wait for them.
    """

    def __init__(self, address: str, files: TlsFiles | None, options: Options) -> None:
        self._address = address
        self._files = files
        self._options = options
        self._generation = _Generation(address, files.current() if files else None, options)
        self._replaced: list[_Generation] = []
        self._closed = False

    def reopen(self, address: str | None = None) -> None:
        """Use a new connection for later calls, to `address` if one is given."""
        if self._closed:
            return
        old, material = self._generation, self._files.loaded if self._files else None
        self._address = address or self._address
        self._generation = _Generation(self._address, material, self._options)
        self._replaced = [old, *(one for one in self._replaced if not one.is_closed)]
        old.is_replaced = True
        old.close_if_unused()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connectivity of the channel that the next call would use."""
        return self._current().channel.get_state(try_to_connect)

    async def close(self, grace: float | None = None) -> None:
        """Close all underlying channels, cancelling their calls after `grace` seconds."""
        self._closed = True
        for generation in (*self._replaced, self._generation):
            generation.is_replaced = False  # its cancelled calls must not start another close
            await (generation.closing or generation.channel.close(grace))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _current(self) -> _Generation:
        if self._files is not None and not self._closed:
            is_ready = self._generation.channel.get_state() is grpc.ChannelConnectivity.READY
            if not is_ready and self._files.current() is not self._generation.material:
                self.reopen()
        return self._generation

    def _method(self, kind: str, *args: object, **kwargs: object) -> Callable[..., grpc.aio.Call]:
        bound: tuple[_Generation, Any] | None = None

        def start(*call_args: object, **call_kwargs: object) -> grpc.aio.Call:
            nonlocal bound
            generation = self._current()
            if bound is None or bound[0] is not generation:
                bound = generation, getattr(generation.channel, kind)(*args, **kwargs)
            call: grpc.aio.Call = bound[1](*call_args, **call_kwargs)
            generation.calls += 1
            call.add_done_callback(generation.call_done)
            return call

        return start

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")
