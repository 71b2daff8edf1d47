"""`kvorum plan`: estimates whether a cache pays, and its size; see docs/reference/plan.md."""
