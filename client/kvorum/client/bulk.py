"""Former import path of `kvorum.client.transport.bulk`."""

from kvorum.client.transport.bulk import endpoints

__all__ = ["endpoints"]
