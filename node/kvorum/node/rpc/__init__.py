"""What all gRPC handlers share: authorization, admission and the conversion of messages.

Runs in the control process.
"""
