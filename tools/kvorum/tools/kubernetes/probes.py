"""Serves the controller's liveness and readiness over HTTP."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.core.parsing.values import split_address

_REQUEST_S: Final = 5.0


async def serve_probes(address: str, probes: Callable[[], Mapping[str, str]]) -> asyncio.Server:
    """Start a server. `probes` returns why each path fails, or "" if it passes."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with (
            contextlib.closing(writer),
            contextlib.suppress(OSError, EOFError, IndexError, asyncio.LimitOverrunError),
        ):
            async with asyncio.timeout(_REQUEST_S):
                path = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split()[1]
            reason = probes().get(path)
            status = (
                "404 Not Found" if reason is None else "503 Unavailable" if reason else "200 OK"
            )
            writer.write(f"HTTP/1.0 {status}\r\n\r\n{reason or status}\n".encode())

    try:
        return await asyncio.start_server(respond, *split_address(address, "--http-listen"))
    except OSError as error:
        raise UnavailableError(
            f"cannot listen on {address}: {error}", field="--http-listen"
        ) from error
