"""Bulk protocol client: payload over TCP, TLS, a Unix socket or shared memory."""
