"""Part of the engine: eviction."""
