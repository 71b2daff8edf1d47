"""Connectors to inference engines. Importing this package loads no engine.

It exports the engine-independent RoPE re-rotation of keys; see docs/guides/client.md.
"""

from kvorum.client.engines.rope_tables import RopeSettings, RopeTables, rotate

__all__ = ["RopeSettings", "RopeTables", "rotate"]
