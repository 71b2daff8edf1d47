"""Reuses responses for prompts with the same meaning; see docs/guides/semantic-cache.md."""
