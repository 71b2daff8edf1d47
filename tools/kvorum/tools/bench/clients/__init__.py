"""One benchmark client per system, each imported only by the worker process that uses it."""
