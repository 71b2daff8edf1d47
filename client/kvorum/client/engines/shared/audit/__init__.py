"""Audits: an engine computes a sample of its hits again and compares the KV."""
