"""What the connector uses of vLLM: its releases, objects and ranks."""
