"""Client workloads that run during a chaos scenario."""
