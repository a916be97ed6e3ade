"""Plugin entry point: registers the command ``annotate`` without importing torch."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, CommandSpec

MEDVID_PLUGIN_API = (2, 1)


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """Return the command ``annotate``."""
    card = Card(summary="propagate a few drawn frames through videos, as a data set", code_license="Apache-2.0")
    return [CommandSpec(name="annotate", module="medvid_annotate.command", card=card)]
