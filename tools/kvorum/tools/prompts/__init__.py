"""Finds, explains and pins the KV of the prompts that users send to an engine."""
