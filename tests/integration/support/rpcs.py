"""Every RPC in the descriptors, and a way to call each without its stub."""

import importlib
import pkgutil
from contextlib import closing

import grpc
from google.protobuf.message_factory import GetMessageClass

import kvorum.v1
from kvorum.v1.context import request_context
from tests.integration.support.prompts import TIMEOUT_S

METHODS = {
    f"{service.name}.{method.name}": method
    for module in (
        *(one.name for one in pkgutil.iter_modules(kvorum.v1.__path__, "kvorum.v1.")),
        "grpc_health.v1.health_pb2",
        "grpc_reflection.v1alpha.reflection_pb2",
    )
    if module.endswith("_pb2")
    for service in importlib.import_module(module).DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
OWN_METHODS = [name for name, method in METHODS.items() if method.full_name.startswith("kvorum.")]

_AS_VOTER = (("kvorum-group", "control"), ("kvorum-node", "kvorum-a-0"))


def request_of(name, digest, **fields):
    """Return a request with a valid context: its own, or that of the part that opens a stream."""
    request = GetMessageClass(METHODS[name].input_type)(**fields)
    parts = [
        getattr(request, field.name)
        for field in request.DESCRIPTOR.fields
        if field.message_type and "context" in field.message_type.fields_by_name
    ]
    for message in (request, *parts):
        if hasattr(message, "context"):
            message.context.CopyFrom(request_context(digest))
            break
    return request


def responses(channel, name, request, metadata):
    """Send one request, and yield the responses."""
    method = METHODS[name]
    start = channel.stream_stream(
        f"/{method.containing_service.full_name}/{method.name}",
        response_deserializer=GetMessageClass(method.output_type).FromString,
    )
    call = start(iter([request.SerializeToString()]), TIMEOUT_S, (*metadata, *_AS_VOTER))
    try:
        yield from call
    finally:
        call.cancel()


def first_of(stream):
    """Return the first response, if any, and end the call."""
    with closing(stream):
        return next(stream, None)


def outcome_of(stream):
    """Return a call's status, and its first response or its error as text."""
    try:
        return "OK", str(first_of(stream))
    except grpc.RpcError as error:
        return error.code().name, error.details()
