"""What a member reports: its status, metrics and status page."""
