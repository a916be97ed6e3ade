"""Plugin entry point: registers the commands of medvid-deploy without importing torch."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, CommandSpec

MEDVID_PLUGIN_API = (2, 2)

COMMANDS: dict[str, tuple[str, str]] = {
    "export": ("export.command", "write a model as ONNX, with a script that runs it without PyTorch"),
    "push": ("publish.push", "publish a model with its card, to the Hugging Face Hub or a folder"),
    "pull": ("publish.pull", "fetch and check a published model"),
    "serve": ("serve.command", "show a page on which to try a model"),
}


@hookimpl
def medvid_commands() -> list[CommandSpec]:
    """Return the commands of this plugin."""
    return [
        CommandSpec(name=name, module=f"medvid_deploy.{module}", card=Card(summary=summary, code_license="Apache-2.0"))
        for name, (module, summary) in COMMANDS.items()
    ]
