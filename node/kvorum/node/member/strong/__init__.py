"""The strong tier: payloads durable in several zones, with manifests in the shard's log."""
