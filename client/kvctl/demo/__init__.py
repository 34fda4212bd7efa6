"""`kvctl demo`: runs a local cluster under load, injects failures, and verifies the results."""
