"""Caching for applications that use OpenAI's chat API; see docs/guides/openai.md."""
