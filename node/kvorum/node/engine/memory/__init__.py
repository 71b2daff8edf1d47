"""Arena memory: the allocator, reservations for writes, and the staging of incomplete blocks."""
