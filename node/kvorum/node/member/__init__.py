"""What only a member's control process runs; start at `server.Node`.

`kvorum.node.groups` and `kvorum.node.migration` belong to it too. They are outside because their
import paths are released.
"""
