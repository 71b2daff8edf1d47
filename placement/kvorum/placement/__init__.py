"""Block placement: slots, members, the cluster file and migration plans. Does no I/O."""
