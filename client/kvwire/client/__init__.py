"""The gRPC client: channels, their connections, and the calls on them."""
