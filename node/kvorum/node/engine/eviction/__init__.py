"""Eviction: `retention` tracks which blocks are evictable and a `policy` orders them."""
