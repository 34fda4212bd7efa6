"""The node's gRPC services, with their authorization, validation and admission control."""
