"""What identifies a model's KV, and which of its layers can be checked."""
