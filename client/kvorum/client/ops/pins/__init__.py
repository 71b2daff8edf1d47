"""The registry of pinned prompts, through which every interface of the client pins and unpins."""
