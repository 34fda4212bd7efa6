"""The gRPC server: listeners, server-side connections, and the calls on them."""
