"""Client operations: validation, request planning, and the two drivers that perform the I/O."""
