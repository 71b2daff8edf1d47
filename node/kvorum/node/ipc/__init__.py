"""IPC between a node's control process and its data process, which owns the engine.

`client.RemoteDriver` sends engine events and the requests in `messages` over a socket pair.
`server.IpcServer` handles them and sends back replies and effects.
"""
