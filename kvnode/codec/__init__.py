"""Hand-written protobuf codecs for the messages that every request uses."""
