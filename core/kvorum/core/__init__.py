"""Values, errors, limits and keys shared by all of Kvorum. Does no I/O."""
