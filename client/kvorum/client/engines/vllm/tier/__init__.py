"""The tier route: Kvorum as a secondary tier of vLLM's `OffloadingConnector`."""
