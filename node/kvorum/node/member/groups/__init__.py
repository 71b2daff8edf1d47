"""A member's consensus groups, and the clients through which its services use them.

Runs in a member's control process.
"""
