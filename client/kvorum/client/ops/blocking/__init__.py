"""Fast path of `Client`: lookups, fetches and stores with blocking I/O in the caller's thread.

It saves the thread switch to the event loop when the metadata is known, the nodes are healthy and a
bulk connection is available. In every other case a method records its progress and failures in the
call and returns None, and `AsyncDriver` continues.
"""
