"""Serves blocks of the eventual tier over gRPC, and issues sessions for the bulk plane."""
