"""What this distribution offers. Imports no torch."""

from __future__ import annotations

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, CommandSpec

MEDVID_PLUGIN_API = (2, 1)

COMMANDS: dict[str, tuple[str, str]] = {}


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """The commands of this wing."""
    return [
        CommandSpec(name=name, module=f"medvid_deploy.{module}", card=Card(summary=summary, code_license="Apache-2.0"))
        for name, (module, summary) in COMMANDS.items()
    ]
