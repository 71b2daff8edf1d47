"""The autoscaler's signals, computed from the nodes' load reports."""
