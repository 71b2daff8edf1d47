"""The replicated state machines: pure, deterministic and versioned."""
