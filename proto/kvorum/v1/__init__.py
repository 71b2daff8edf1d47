"""Wire formats: generated gRPC messages, bulk-plane frames, and error statuses.

`*_pb2*` are generated from the `.proto` files beside them by `make proto`; do not edit them.
"""
