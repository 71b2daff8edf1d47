"""The strong tier's local payload store: segment files, their index, and recovery."""
