"""Generated classes with fast protobuf codecs, for the messages that a node handles most often."""
