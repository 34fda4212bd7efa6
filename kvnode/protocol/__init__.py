"""The distributed protocols as pure state machines, which get time and randomness as inputs."""
