"""Sets up the nodes of one machine: their bundle, settings, drives and systemd units."""
