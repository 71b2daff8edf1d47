"""Liveness, readiness and "safe to stop", and the recovery that makes a restarted node ready.

Runs in the control process.
"""
