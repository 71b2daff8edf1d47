"""`CacheService` and the streams that carry its blocks over gRPC."""
