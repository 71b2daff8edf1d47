from collections.abc import Callable, Iterable, Sequence
from socket import socket as Socket  # noqa: N812  # `Stream` has a property of that name
from typing import Any, TypeAlias

import numpy.typing as npt

CRC_INSTRUCTIONS: str
TLS_LIBRARY: str

# See `kvorum.native.accelerated`.
class Accelerated:
    def __init__(
        self, name: str, fallback: Callable[..., object], context: tuple[object, ...], /
    ) -> None: ...
    def __call__(self, *args: object) -> Any: ...  # noqa: ANN401  # that of the fallback
    @property
    def context(self) -> tuple[object, ...]: ...

# See `kvorum.core.structures.columns`.
def gather(column: object, rows: Sequence[int], /) -> list[Any]: ...
def scatter(column: object, rows: Sequence[int], values: Iterable[object], /) -> None: ...
def records(kind: type, rows: Iterable[tuple[Any, ...]], /) -> list[Any]: ...
def fill(columns: Iterable[object], rows: Sequence[int], value: object, /) -> None: ...

# See `kvorum.core.checksum.PythonFrameSums`.
class FrameSums:
    def __init__(self, frame_sizes: Iterable[int]) -> None: ...
    @property
    def packed(self) -> bytes: ...
    @property
    def remaining(self) -> int: ...
    def update(self, *chunks: memoryview) -> None: ...
    def copy(self, sources: Sequence[memoryview], targets: Sequence[memoryview], /) -> None: ...

# `ca` is PEM text, or None for the system's; the file at `identity_path` has a key and its chain.
class TlsContext:
    def __init__(self, ca: str | None, identity_path: str | None, *, server_side: bool) -> None: ...

# See `kvorum.wire.stream.Stream`.
class Stream:
    def __init__(
        self, sock: Socket, context: TlsContext | None = None, server_name: str | None = None
    ) -> None: ...
    @property
    def socket(self) -> Socket: ...
    @property
    def poll_outcome(self) -> int: ...
    @property
    def buffered_bytes(self) -> int: ...
    def handshake(self) -> int: ...
    def send(
        self,
        pieces: Sequence[bytes | memoryview],
        skip: int = 0,
        sums: object = None,
        wait_s: float = 0.0,
        more: bool = False,
        /,
    ) -> int: ...
    def receive(
        self,
        views: Sequence[memoryview],
        skip: int = 0,
        sums: object = None,
        wait_s: float = 0.0,
        fill: bool = False,
        poll_s: float = 0.0,
        /,
    ) -> int: ...
    def receive_frame(self, wait_s: float, poll_s: float, /) -> tuple[bytes, bytes] | None: ...
    def request(
        self, pieces: Sequence[bytes | memoryview], sums: object, wait_s: float, poll_s: float, /
    ) -> tuple[int, tuple[bytes, bytes] | None]: ...
    def pending(self) -> bool: ...
    def close(self) -> None: ...

# `Channel` and `Reactor`, on Linux only, have the types of those in
# `kvorum.node.bulk.connections.reactor`.

# See native/src/planes.c. A shape is (heads, tokens, dim); buffers are contiguous and disjoint.
_Shape: TypeAlias = tuple[int, ...]
_Data: TypeAlias = memoryview | npt.NDArray[Any]

def split_words(
    shape: _Shape, offsets: _Data, words: _Data, low: _Data, high: _Data, /
) -> None: ...
def merge_words(
    shape: _Shape, offsets: _Data, low: _Data, high: _Data, words: _Data, /
) -> None: ...
def split_exponents(
    shape: _Shape, sums: _Data, words: _Data, low: _Data, exponents: _Data, /
) -> None: ...
def pair_exponents(
    shape: _Shape, offsets: _Data, exponents: _Data, far: _Data, pairs: _Data, /
) -> None: ...
def merge_pairs(
    shape: _Shape, offsets: _Data, low: _Data, pairs: _Data, words: _Data, /
) -> None: ...
