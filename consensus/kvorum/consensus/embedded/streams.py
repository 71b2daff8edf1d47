"""Former import path of `kvorum.consensus.embedded.transport.grpc_streams`."""

from kvorum.consensus.embedded.transport.grpc_streams import OPTIONS

__all__ = ["OPTIONS"]
