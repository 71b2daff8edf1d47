"""What the control process of every kind of node has: members, host nodes and edges.

The consensus group that is also called "control" is in `kvorum.node.member.groups`.
"""
