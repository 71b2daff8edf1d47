"""The implementation of the transformers connector, `kvorum.client.engines.transformers`."""
