"""The messages of gRPC's health and reflection services.

Their packages on PyPI require the newest gRPC, so installing them would replace the one that an
engine has pinned. The descriptors have a pool of their own, because a process may load those too.
"""

from __future__ import annotations

from importlib.resources import files
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

HEALTH: Final = "grpc.health.v1.Health"
REFLECTION: Final = "grpc.reflection.v1alpha.ServerReflection"
POOL: Final = descriptor_pool.DescriptorPool()

_FILES: Final = descriptor_pb2.FileDescriptorSet.FromString(
    files("kvorum.v1").joinpath("standard_services.binpb").read_bytes()
)
_CLASSES: Final[dict[str, Any]] = message_factory.GetMessages(list(_FILES.file), POOL)

HealthRequest: Final = _CLASSES["grpc.health.v1.HealthCheckRequest"]
HealthResponse: Final = _CLASSES["grpc.health.v1.HealthCheckResponse"]
ReflectionRequest: Final = _CLASSES["grpc.reflection.v1alpha.ServerReflectionRequest"]
ReflectionResponse: Final = _CLASSES["grpc.reflection.v1alpha.ServerReflectionResponse"]
