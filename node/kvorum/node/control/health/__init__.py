"""Liveness, readiness and "safe to stop": the checks, and the probes that serve them."""
