"""Serializes gRPC messages with bulk payload without protobuf's extra copies.

The payload is the last field of these messages. On the wire they are ordinary protobuf, so
generated clients in any language work. Here, writing takes one copy and reading none, which is two
to five times as fast as protobuf's own serialization.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from kvorum.v1 import cache_pb2, edge_pb2, replication_pb2, strong_pb2

Head = TypeVar("Head", bound=Message)

PAYLOAD_FIELD: Final = 15
_PAYLOAD_TAG: Final = PAYLOAD_FIELD << 3 | 2  # one byte, because the field number is below 16
_SHORT_TAGS: Final = frozenset(field << 3 | 2 for field in range(1, PAYLOAD_FIELD))
_VARINT_BYTES_MAX: Final = 10
_VARINT32_BYTES_MAX: Final = 5  # of a tag and of a length
_EMPTY: Final = memoryview(b"")


@dataclass(frozen=True, slots=True)
class Frame(Generic[Head]):
    """A message with its payload held separately.

    Attributes:
        head: the message without its payload.
        payload: a view of the payload.
        pieces: when sending, buffers to join instead of `payload`.
    """

    head: Head
    payload: memoryview = _EMPTY
    pieces: Sequence[memoryview] = ()

    @property
    def payload_bytes(self) -> int:
        """Size of the payload."""
        return sum([piece.nbytes for piece in self.pieces]) or self.payload.nbytes


def serialize(frame: Frame[Head]) -> list[memoryview]:
    """Return the pieces of the serialized `frame`, none empty, without copying the payload."""
    head, length = frame.head.SerializeToString(), frame.payload_bytes
    if length:
        head += bytes((_PAYLOAD_TAG,)) + _varint(length)
    pieces = (memoryview(head), *(frame.pieces or (frame.payload,)))
    return [piece for piece in pieces if piece.nbytes]


def encode(frame: Frame[Head]) -> bytes:
    """Serialize `frame` for gRPC, with one copy of the payload."""
    return b"".join(serialize(frame))


def decoder(message: type[Head]) -> Callable[[bytes | bytearray], Frame[Head]]:
    """Return a gRPC deserializer for frames whose head is `message`."""

    def decode(data: bytes | bytearray) -> Frame[Head]:
        """Parse `data`; the payload is a view of it.

        Raises:
            DecodeError: the message is malformed.
        """
        start, begin, end = _find_payload(data)
        if start < 0:
            return Frame(message.FromString(bytes(data)))
        head = data[:start] if end == len(data) else data[:start] + data[end:]
        return Frame(message.FromString(bytes(head)), memoryview(data)[begin:end])

    return decode


decode_get_response = decoder(cache_pb2.GetResponse)
decode_put_request = decoder(cache_pb2.PutRequest)
decode_replicate_request = decoder(replication_pb2.ReplicateRequest)
decode_stage_request = decoder(strong_pb2.StageRequest)
decode_fetch_response = decoder(strong_pb2.FetchResponse)


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: bytes | bytearray, at: int, bytes_max: int) -> tuple[int, int]:
    """Return the value and the offset after it."""
    value = 0
    for count in range(bytes_max):
        if at >= len(data):
            break
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at
    raise DecodeError("truncated or overlong varint")


def _find_payload(data: bytes | bytearray) -> tuple[int, int, int]:
    """Return the offsets of the payload's tag, first byte and end; the first is -1 if absent.

    Walks top-level fields only. A repeated payload, which protobuf would accept, is rejected.
    """
    found = (-1, 0, 0)
    at, last = 0, len(data) - 1
    while at <= last:
        # A message may have a thousand fields whose tag and length take one byte each.
        if data[at] in _SHORT_TAGS and at < last and data[at + 1] < 0x80:
            at += 2 + data[at + 1]
            continue
        start = at
        tag, begin = _read_varint(data, at, _VARINT32_BYTES_MAX)
        at = _skip(data, tag, begin)
        if tag == _PAYLOAD_TAG:
            if found[0] >= 0:
                raise DecodeError("a message has two payloads")
            _, begin = _read_varint(data, begin, _VARINT32_BYTES_MAX)
            found = start, begin, at
    if at > len(data):
        raise DecodeError("a field is longer than its message")
    return found


def _skip(data: bytes | bytearray, tag: int, at: int) -> int:
    """Return the offset after the field whose value starts at `at`."""
    match tag & 7:
        case 0:
            _, at = _read_varint(data, at, _VARINT_BYTES_MAX)
        case 1:
            at += 8
        case 2:
            length, at = _read_varint(data, at, _VARINT32_BYTES_MAX)
            at += length
        case 5:
            at += 4
        case _:
            raise DecodeError("a field has an unknown wire type")
    return at


# Get and Replicate write to the call's context, so that they end with the call. A generator would
# stay alive until garbage collection after its client disconnects.
GetHandler: TypeAlias = "Callable[[cache_pb2.GetRequest, Any], Awaitable[None]]"
PutHandler: TypeAlias = (
    "Callable[[AsyncIterator[Frame[cache_pb2.PutRequest]], Any], Awaitable[cache_pb2.PutResponse]]"
)
ReplicateHandler: TypeAlias = (
    "Callable[[AsyncIterator[Frame[replication_pb2.ReplicateRequest]], Any], Awaitable[None]]"
)
StageHandler: TypeAlias = (
    "Callable[[AsyncIterator[Frame[strong_pb2.StageRequest]], Any], Awaitable[None]]"
)
FillHandler: TypeAlias = "Callable[[edge_pb2.FillRequest, Any], Awaitable[None]]"
StrongFetchHandler: TypeAlias = "Callable[[strong_pb2.FetchRequest, Any], Awaitable[None]]"
Handlers: TypeAlias = "dict[str, grpc.RpcMethodHandler[Any, Any]]"
"""Handlers by method path."""


class _GenericOnly:
    """A server proxy that accepts only generic handlers; see `generic_only`."""

    def __init__(self, server: grpc.aio.Server, handlers: Handlers) -> None:
        self.add_generic_rpc_handlers = server.add_generic_rpc_handlers
        self._handlers = handlers

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        """Only record the handlers; each is also added as a generic handler."""
        self._handlers.update({f"/{service}/{name}": one for name, one in handlers.items()})


def generic_only(server: grpc.aio.Server, handlers: Handlers | None = None) -> grpc.aio.Server:
    """Wrap `server` so that generated `add_..._to_server` functions add only generic handlers.

    They also register each method, and gRPC prefers registered methods. Among generic handlers the
    first wins, which lets the functions below override generated ones. It also makes calls cheaper,
    because gRPC waits on every registered method for each call.

    The generated handlers are also recorded in `handlers`.
    """
    return cast("grpc.aio.Server", _GenericOnly(server, {} if handlers is None else handlers))


def serve_cache_frames(server: grpc.aio.Server, get: GetHandler, put: PutHandler) -> Handlers:
    """Serve `CacheService.Get` and `.Put` as frames.

    Call it before the generated `add_CacheServiceServicer_to_server`, both with `generic_only`.
    """
    handlers = {
        "Get": grpc.unary_stream_rpc_method_handler(
            get,
            request_deserializer=cache_pb2.GetRequest.FromString,
            response_serializer=encode,
        ),
        "Put": grpc.stream_unary_rpc_method_handler(
            put,
            request_deserializer=decode_put_request,
            response_serializer=cache_pb2.PutResponse.SerializeToString,
        ),
    }
    return _serve(server, "kvorum.v1.CacheService", handlers)


def serve_replication_frames(server: grpc.aio.Server, replicate: ReplicateHandler) -> Handlers:
    """Serve `ReplicationService.Replicate` as frames; see `serve_cache_frames`."""
    handler = grpc.stream_stream_rpc_method_handler(
        replicate,
        request_deserializer=decode_replicate_request,
        response_serializer=replication_pb2.ReplicateResponse.SerializeToString,
    )
    return _serve(server, "kvorum.v1.ReplicationService", {"Replicate": handler})


def serve_strong_frames(
    server: grpc.aio.Server, stage: StageHandler, fetch: StrongFetchHandler
) -> Handlers:
    """Serve `StrongService.Stage` and `.Fetch` as frames; see `serve_cache_frames`."""
    handlers = {
        "Stage": grpc.stream_stream_rpc_method_handler(
            stage,
            request_deserializer=decode_stage_request,
            response_serializer=strong_pb2.StageResponse.SerializeToString,
        ),
        "Fetch": grpc.unary_stream_rpc_method_handler(
            fetch,
            request_deserializer=strong_pb2.FetchRequest.FromString,
            response_serializer=encode,
        ),
    }
    return _serve(server, "kvorum.v1.StrongService", handlers)


def serve_fill_frames(server: grpc.aio.Server, fill: FillHandler) -> None:
    """Serve `EdgeService.Fill` as frames; see `serve_cache_frames`."""
    handler = grpc.unary_stream_rpc_method_handler(
        fill, request_deserializer=edge_pb2.FillRequest.FromString, response_serializer=encode
    )
    _serve(server, "kvorum.v1.EdgeService", {"Fill": handler})


def fill_frames(channel: grpc.aio.Channel) -> grpc.aio.UnaryStreamMultiCallable[Any, Any]:
    """Return the stub of `Fill`: FillRequest in, `Frame[ReplicateRequest]` out."""
    return channel.unary_stream(
        "/kvorum.v1.EdgeService/Fill",
        request_serializer=edge_pb2.FillRequest.SerializeToString,
        response_deserializer=decode_replicate_request,
    )


def _serve(server: grpc.aio.Server, service: str, handlers: dict[str, Any]) -> Handlers:
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
    return {f"/{service}/{name}": handler for name, handler in handlers.items()}


def get_frames(channel: grpc.aio.Channel) -> grpc.aio.UnaryStreamMultiCallable[Any, Any]:
    """Return the stub of `CacheService.Get`: GetRequest in, `Frame[GetResponse]` out."""
    return channel.unary_stream(
        "/kvorum.v1.CacheService/Get",
        request_serializer=cache_pb2.GetRequest.SerializeToString,
        response_deserializer=decode_get_response,
    )


def put_frames(channel: grpc.aio.Channel) -> grpc.aio.StreamUnaryMultiCallable[Any, Any]:
    """Return the stub of `CacheService.Put`: `Frame[PutRequest]` in, PutResponse out."""
    return channel.stream_unary(
        "/kvorum.v1.CacheService/Put",
        request_serializer=encode,
        response_deserializer=cache_pb2.PutResponse.FromString,
    )


def replicate_frames(channel: grpc.aio.Channel) -> grpc.aio.StreamStreamMultiCallable[Any, Any]:
    """Return the stub of `Replicate`: `Frame[ReplicateRequest]` in, ReplicateResponse out."""
    return channel.stream_stream(
        "/kvorum.v1.ReplicationService/Replicate",
        request_serializer=encode,
        response_deserializer=replication_pb2.ReplicateResponse.FromString,
    )


def stage_frames(channel: grpc.aio.Channel) -> grpc.aio.StreamStreamMultiCallable[Any, Any]:
    """Return the stub of `Stage`: `Frame[StageRequest]` or its bytes in, StageResponse out."""
    return channel.stream_stream(
        "/kvorum.v1.StrongService/Stage",
        request_serializer=lambda one: encode(one) if isinstance(one, Frame) else one,
        response_deserializer=strong_pb2.StageResponse.FromString,
    )


def strong_fetch_frames(
    channel: grpc.aio.Channel,
) -> grpc.aio.UnaryStreamMultiCallable[Any, Any]:
    """Return the stub of `StrongService.Fetch`: FetchRequest in, `Frame[FetchResponse]` out."""
    return channel.unary_stream(
        "/kvorum.v1.StrongService/Fetch",
        request_serializer=strong_pb2.FetchRequest.SerializeToString,
        response_deserializer=decode_fetch_response,
    )
