"""Memory, timers, certificate files, gRPC channels and metrics, as every process needs them."""
