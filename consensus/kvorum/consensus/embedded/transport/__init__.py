"""Communication between embedded Raft replicas: messages, handshake and gRPC streams."""
