"""A package, so that pytest stops the shared nodes after the last test in this directory."""
