"""What an engine does while its requests wait for KV."""
