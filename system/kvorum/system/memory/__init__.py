"""How a process gets its memory from the kernel and the C library."""
