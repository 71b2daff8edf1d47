"""What only a member's control process runs; start at `server.Node`."""
