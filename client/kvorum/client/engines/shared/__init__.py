"""What the engine connectors share. Nothing here imports an engine."""
