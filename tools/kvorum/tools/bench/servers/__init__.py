"""The servers that the benchmark starts on loopback."""
