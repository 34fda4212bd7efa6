"""The kvnode server: a replicated key-value store that runs one process per node."""

from importlib.util import find_spec

__version__ = "0.3.0"


def is_compiled() -> bool:
    """Return True if the hot paths of the server and of its transport are extension modules.

    The pure Python wheel and an editable installation run the same code more slowly.
    """
    specs = map(find_spec, ("kvnode.types", "kvwire.core.frames"))
    return all(spec is not None and not str(spec.origin).endswith(".py") for spec in specs)
