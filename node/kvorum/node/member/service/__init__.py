"""A member's gRPC services: thin handlers that validate, call the engine and convert results."""
