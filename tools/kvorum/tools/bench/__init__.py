"""Compares Kvorum's throughput and latency with other systems."""
