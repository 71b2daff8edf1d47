"""Tracks what computed each request's KV, apart from the base weights of `weight_updates`.

See docs/design/provenance.md.
"""
