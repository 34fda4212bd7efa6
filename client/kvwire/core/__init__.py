"""Code shared by client and server: sans-I/O HTTP/2 and gRPC, the asyncio and TLS layers, and limits."""
