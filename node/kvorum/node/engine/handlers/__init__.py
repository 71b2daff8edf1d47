"""Part of the engine: handlers."""
