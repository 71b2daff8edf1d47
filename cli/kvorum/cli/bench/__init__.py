"""`kvorum bench`: compares Kvorum's throughput and latency with other systems."""

from kvorum.cli.bench.command import command

__all__ = ["command"]
