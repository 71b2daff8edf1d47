"""The messages between the scheduler and the workers, which vLLM carries."""
