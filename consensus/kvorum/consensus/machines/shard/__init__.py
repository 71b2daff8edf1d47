"""A shard group's state machine: block manifests, named values and slot ownership."""
