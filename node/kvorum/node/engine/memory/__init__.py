"""Part of the engine: memory."""
