"""Mutation tests for the simulator: each mutant injects one known bug that the simulator must detect.

`catalog` lists the mutants, `mutant` applies one through an import hook, and `runner` runs seeds until each
is killed. This package must not import the product before the hook is installed. See docs/mutants.md.
"""
