"""Analyses traces to show where requests spent their time.

`read` loads spans from files or running nodes, and `store` makes them queryable. `tree` assembles the spans
of a trace, `critical_path` finds those that the request waited for, and `explain` summarises the result in a
sentence. The package depends on the server only through the names of spans and attributes.
"""
