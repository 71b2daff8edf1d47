"""What both processes of a node use: the arena, the clock, the event loop, files and logs."""
