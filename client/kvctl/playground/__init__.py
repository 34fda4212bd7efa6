"""The playground: a local cluster of kvnode processes for experiments, tests and the demo."""
