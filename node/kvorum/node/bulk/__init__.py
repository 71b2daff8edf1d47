"""The bulk plane: the binary protocol that carries payload; see `docs/reference/wire.md`.

A request passes `reactor` (sockets and framing), `connection` (scheduling) and `handler`
(dispatch), and then `lookup`, `get`, `put`, `view` or `staging`. `server` accepts connections. The
control process supplies the `Sessions` and this node's `Role`.

Runs in the data process.
"""
