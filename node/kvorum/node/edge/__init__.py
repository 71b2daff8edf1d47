"""Edge nodes, and what core nodes do for them. See docs/design/edge.md.

Runs in the control process; the data process uses `engine`, `events` and `invalidations`.
"""
