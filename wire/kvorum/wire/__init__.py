"""What clients and nodes share in order to talk; see docs/reference/wire.md.

`frames` encodes the bulk protocol, `stream` moves its bytes at both ends, and `connections` is its
calling end, which nodes use for their peers too. `batch` puts small gRPC calls on one stream.
"""
