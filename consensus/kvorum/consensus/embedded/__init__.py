"""The embedded backend: Raft built on pysyncobj 0.3.17, with injected time, disk and network."""
