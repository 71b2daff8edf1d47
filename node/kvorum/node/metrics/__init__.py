"""Counters, logs and the catalog of Prometheus metrics. Runs in both processes."""
