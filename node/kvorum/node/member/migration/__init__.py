"""Online slot migration between shards. Executes the decisions of `kvorum.placement`.

Runs in a member's control process.
"""
