"""A package, so that its shared cluster stops after its last test."""
