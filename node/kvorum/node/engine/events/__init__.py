"""The engine's events, replies and effects. Importing them loads neither NumPy nor the engine.

`Engine.handle(event, now_ms)` returns the reply and the effects that the driver must execute. The
engine never touches payload: it grants arena extents, and the driver copies, verifies and reports
back.
If an event is rejected as a whole and its reply type has no place for an error, `handle` raises. In
particular it raises `NamespaceNotFoundError` for an unknown namespace, `InvalidArgumentError` for a
malformed key or slot, `OverloadedError` if an event that opens a read exceeds `open_reads_max`, and
`InternalError` for a grant that is not open.
"""
