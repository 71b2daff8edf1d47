"""Memory, certificate files, gRPC channels and metrics, as every process of Kvorum needs them."""
