"""The node's gRPC services: thin handlers that validate, call the engine and convert results.

Runs in the control process.
"""
