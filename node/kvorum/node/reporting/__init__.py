"""What a node reports: its status, load, metrics and status page. Runs in the control process."""
