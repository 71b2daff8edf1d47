"""What all gRPC handlers share: the server, authorization, admission and conversions."""
