"""Collects the facts for a member's health checks, and runs the recovery that makes it ready."""
