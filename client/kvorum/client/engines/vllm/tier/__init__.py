"""The tier route: Kvorum as a secondary tier of vLLM's `OffloadingConnector`.

Only `connector`, `secondary`, `messages`, `specs`, `cpu` and `worker_pages` need vLLM or torch.
"""
