"""The storage engine of a cache node: a deterministic state machine without I/O.

Start at `engine.Engine`. Runs in the data process; the control process imports only its events,
status and settings, because NumPy and the engine would cost it 20 MB.
"""
