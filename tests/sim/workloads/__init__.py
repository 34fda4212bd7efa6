"""Workloads that run against a simulated cluster and check their own results."""
