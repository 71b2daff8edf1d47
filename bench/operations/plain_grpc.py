"""Kvorum's gRPC API through generated stubs, as in docs/guides/grpc.md, and its echo server.

The echo server replays the bytes with which a node last responded to each method, and parses
nothing. So the same client sends and receives the same bytes with both.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
import uvloop
from google.protobuf.message import Message

from bench.operations.workload import CALL_S, Call, Interface, Prompt, require
from kvorum.core.checksum import crc32c
from kvorum.v1 import cache_pb2, cache_pb2_grpc, common_pb2, named_pb2, named_pb2_grpc

_CONTEXT: Final = common_pb2.RequestContext(protocol_version=1)
_MESSAGE_BYTES: Final = 1 << 20
_CACHE: Final = "/kvorum.v1.CacheService/"
_NAMED: Final = "/kvorum.v1.NamedService/"
_REPLAY: Final = "/echo/Replay"
_CLIENT_STREAMS: Final = (_CACHE + "Put", _NAMED + "PutNamed")
_SERVER_STREAMS: Final = (_CACHE + "Get", _NAMED + "GetNamed")


class PlainGrpc(Interface):
    """Calls one member. `responses` has the latest of each method."""

    def __init__(self, address: str, namespace: str, digest: bytes, settle: Call) -> None:
        self.responses: dict[str, Sequence[Message]] = {}
        self.settle = settle  # type: ignore[method-assign]  # that of the deployment
        self._namespace = common_pb2.NamespaceRef(name=namespace, fingerprint_digest=digest)
        self._common: dict[str, Any] = {"context": _CONTEXT, "namespace": self._namespace}
        self._channel = grpc.insecure_channel(address)
        self._cache = cache_pb2_grpc.CacheServiceStub(self._channel)
        self._named = named_pb2_grpc.NamedServiceStub(self._channel)
        self._chains: dict[str, tuple[bytes, list[common_pb2.BlockRef]]] = {}

    def replay(self, other: PlainGrpc) -> None:
        """Give an echo server the responses that another client has received."""
        for method, messages in other.responses.items():
            bodies = [message.SerializeToString() for message in messages]
            self._channel.stream_unary(_REPLAY)(iter([method.encode(), *bodies]))

    def _look_up(self, request: cache_pb2.LookupRequest) -> cache_pb2.LookupResponse:
        response: cache_pb2.LookupResponse = self._cache.Lookup(request, timeout=CALL_S)
        self.responses[_CACHE + "Lookup"] = [response]
        return response

    def _lookup_request(self, prompt: Prompt) -> cache_pb2.LookupRequest:
        tokens = prompt.tokens.tolist()
        return cache_pb2.LookupRequest(**self._common, token_ids=tokens, describe=True)

    def lookup(self, prompt: Prompt) -> Call:
        """Look a prompt up by its tokens, so that the node computes the keys."""
        request = self._lookup_request(prompt)
        return lambda: require(
            self._look_up(request).present_blocks == len(prompt.blocks), "lookup"
        )

    def store(self, prompt: Prompt) -> Call:
        """Store a prompt whose keys a lookup has returned."""
        found = self._look_up(self._lookup_request(prompt))
        self._chains[prompt.name] = found.root_key, [state.block for state in found.blocks]

        def call() -> None:
            response = self._cache.Put(self._put_requests(prompt), timeout=CALL_S)
            self.responses[_CACHE + "Put"] = [response]
            outcomes = {result.outcome for result in response.results}
            require(outcomes == {cache_pb2.PUT_OUTCOME_STORED}, "store")

        return call

    def _put_requests(self, prompt: Prompt) -> Iterator[cache_pb2.PutRequest]:
        parent, blocks = self._chains[prompt.name]
        opening = cache_pb2.PutOpen(**self._common, writer="bench")
        for index, (block, data) in enumerate(zip(blocks, prompt.blocks, strict=True)):
            frame = {"frame_sizes": [data.nbytes], "frame_crc32c": [crc32c(data)]}
            opening.items.add(block=block, parent=parent, index=index, parts=1, **frame)
            parent = block.key
        yield cache_pb2.PutRequest(open=opening)
        size = prompt.blocks[0].nbytes
        for start in range(0, prompt.payload.nbytes, _MESSAGE_BYTES):
            payload = prompt.payload[start : start + _MESSAGE_BYTES]
            request, end = cache_pb2.PutRequest(payload=bytes(payload)), start + payload.nbytes
            for item in range(start // size, -(-end // size)):
                first, last = max(item * size, start), min((item + 1) * size, end)
                request.chunks.add(item=item, offset=first - item * size, length=last - first)
            yield request

    def fetch(self, prompt: Prompt) -> Call:
        """Read a prompt's blocks, and check their bytes."""
        items = [cache_pb2.GetItem(block=block) for block in self._chains[prompt.name][1]]
        request, wanted = cache_pb2.GetRequest(**self._common, items=items), crc32c(prompt.payload)

        def call() -> None:
            messages = self.responses[_CACHE + "Get"] = list(
                self._cache.Get(request, timeout=CALL_S)
            )
            require(crc32c(b"".join(one.payload for one in messages)) == wanted, "fetch")

        return call

    def pin(self, prompt: Prompt) -> Call:
        """Pin a prompt on this member."""
        request = cache_pb2.PinRequest(**self._common, blocks=self._chains[prompt.name][1])

        def call() -> None:
            response = self._cache.Pin(request, timeout=CALL_S)
            self.responses[_CACHE + "Pin"] = [response]
            require(not any(response.misses), "pin")

        return call

    def unpin(self, prompt: Prompt) -> None:
        """Undo `pin`."""
        request = cache_pb2.UnpinRequest(**self._common, blocks=self._chains[prompt.name][1])
        self.responses[_CACHE + "Unpin"] = [self._cache.Unpin(request, timeout=CALL_S)]

    def delete(self, prompt: Prompt) -> Call:
        """Delete a prompt through this member, which passes that on."""
        request = cache_pb2.DeleteRequest(**self._common, blocks=self._chains.pop(prompt.name)[1])

        def call() -> None:
            response = self._cache.Delete(request, timeout=CALL_S)
            self.responses[_CACHE + "Delete"] = [response]
            require(sum(response.deleted_blocks) == len(prompt.blocks), "delete")

        return call


class StrongGrpc(PlainGrpc):
    """Adds the named values, which gRPC has only on the strong tier."""

    def _ref(self, prompt: Prompt) -> dict[str, Any]:
        ref = named_pb2.NamedRef(namespace=self._namespace.name, name=prompt.name)
        return {"context": _CONTEXT, "ref": ref}

    def put_named(self, prompt: Prompt) -> Call:
        """Write the payload as one value."""
        data = prompt.payload

        def requests() -> Iterator[named_pb2.PutNamedRequest]:
            opening = named_pb2.PutNamedOpen(
                **self._ref(prompt), size_bytes=data.nbytes, crc32c=crc32c(data)
            )
            yield named_pb2.PutNamedRequest(open=opening)
            for start in range(0, data.nbytes, _MESSAGE_BYTES):
                yield named_pb2.PutNamedRequest(data=bytes(data[start : start + _MESSAGE_BYTES]))

        def call() -> None:
            response = self._named.PutNamed(requests(), timeout=CALL_S)
            self.responses[_NAMED + "PutNamed"] = [response]
            require(response.applied, "put named")

        return call

    def get_named(self, prompt: Prompt) -> Call:
        """Read that value."""
        request, wanted = named_pb2.GetNamedRequest(**self._ref(prompt)), crc32c(prompt.payload)

        def call() -> None:
            messages = list(self._named.GetNamed(request, timeout=CALL_S))
            self.responses[_NAMED + "GetNamed"] = messages
            require(crc32c(b"".join(one.data for one in messages)) == wanted, "get named")

        return call

    def remove_named(self, prompt: Prompt) -> None:
        """Delete that value."""
        request = named_pb2.DeleteNamedRequest(**self._ref(prompt))
        self.responses[_NAMED + "DeleteNamed"] = [self._named.DeleteNamed(request, timeout=CALL_S)]


class _Echo(grpc.GenericRpcHandler):
    def __init__(self) -> None:
        self._handlers = {_REPLAY: grpc.stream_unary_rpc_method_handler(self._record)}

    def service(self, details: grpc.HandlerCallDetails) -> Any:  # noqa: ANN401  # of any kind
        return self._handlers.get(details.method)

    async def _record(self, requests: AsyncIterator[bytes], _: object) -> bytes:
        method, *responses = [body async for body in requests]
        self._handlers[method.decode()] = _replaying(method.decode(), responses)
        return b""


def _replaying(method: str, responses: Sequence[bytes]) -> Any:  # noqa: ANN401  # of any kind
    async def respond(*_: object) -> bytes:
        return responses[0]

    async def receive(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        while await context.read() is not grpc.aio.EOF:
            pass
        return responses[0]

    async def send(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        for response in responses:
            await context.write(response)

    if method in _CLIENT_STREAMS:
        return grpc.stream_unary_rpc_method_handler(receive)
    if method in _SERVER_STREAMS:
        return grpc.unary_stream_rpc_method_handler(send)
    return grpc.unary_unary_rpc_method_handler(respond)


async def _serve_echo(ready: Path) -> None:
    server = grpc.aio.server(handlers=[_Echo()])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    await asyncio.to_thread(ready.write_text, json.dumps(f"127.0.0.1:{port}") + "\n")
    await server.wait_for_termination()


if __name__ == "__main__":
    uvloop.run(_serve_echo(Path(sys.argv[1])))
