"""Serves gRPC's server reflection, with which tools such as grpcurl learn the API."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor

from kvorum.node.control.rpc.interceptor import Context
from kvorum.v1.standard_services import POOL, REFLECTION, ReflectionRequest, ReflectionResponse


def reflection_handler(services: Sequence[str]) -> grpc.GenericRpcHandler:
    """Return the service for a server that also has `services`."""

    async def respond(requests: AsyncIterator[Any], _: Context) -> AsyncIterator[Any]:
        async for request in requests:
            kind = request.WhichOneof("message_request") or "host"
            fields = _response_fields(kind, getattr(request, kind), [*services, REFLECTION])
            yield ReflectionResponse(original_request=request, **fields)

    method = grpc.stream_stream_rpc_method_handler(
        respond, ReflectionRequest.FromString, ReflectionResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler(REFLECTION, {"ServerReflectionInfo": method})


def _response_fields(kind: str, name: str, services: Sequence[str]) -> dict[str, Any]:
    if kind == "list_services":
        return {"list_services_response": {"service": [{"name": x} for x in sorted(services)]}}
    if kind == "all_extension_numbers_of_type":
        return {"all_extension_numbers_response": {"base_type_name": name}}
    for pool in (POOL, descriptor_pool.Default()):
        find = pool.FindFileByName if kind == "file_by_filename" else pool.FindFileContainingSymbol
        with contextlib.suppress(KeyError):
            found = _with_imports(find(name)).values()
            return {"file_descriptor_response": {"file_descriptor_proto": list(found)}}
    code, text = grpc.StatusCode.NOT_FOUND.value
    return {"error_response": {"error_code": code, "error_message": text}}


def _with_imports(file: FileDescriptor) -> dict[str, bytes]:
    found = {file.name: file.serialized_pb}
    for imported in file.dependencies:
        found |= _with_imports(imported)
    return found
