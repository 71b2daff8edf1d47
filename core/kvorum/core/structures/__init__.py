"""General data structures: filters, sketches, columns and lists of buffers."""
