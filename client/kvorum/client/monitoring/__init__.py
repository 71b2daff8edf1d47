"""A client's counters, and their Prometheus metrics."""
