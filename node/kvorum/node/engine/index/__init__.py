"""Part of the engine: index."""
