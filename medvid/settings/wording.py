"""Reword error messages for Python callers, by replacing command-line options with keyword arguments.

For example:

    medvid-run train --resume runs/a    medvid.train(resume='runs/a')
    --weights best.safetensors          weights='best.safetensors'
    --device cpu                        device='cpu'
    --data PATH                         data=PATH
    --out                               `out`

Any other ``medvid-run`` command stays as it is, together with its options.
"""

import re

from medvid_core.plugins import normalise_name, registry

_OPTION = re.compile(
    r"""medvid-run train --resume (?P<run>(?:"[^"]*"|'[^']*'|\S)+)|medvid-run .*?(?=\. |$)"""  # others stay as they are
    r"""|--weights (?P<file>"[^"]*\.safetensors"|'[^']*\.safetensors'|\S+\.safetensors)"""
    r"|--model (?P<model>[a-z][\w/-]*)"
    r"|(?<![\w/\\.-])--(?P<name>model|data|config|out|resume|weights|source|device|split|by|folds|seeds)(?![\w/\\-])"
    r"(?: (?P<value>[A-Z]{3,}|auto|cpu|cuda(?::\d+)?|mps|random|encoder|other-task|train|val|test|all)\b)?",
    re.MULTILINE,
)
_PHRASES = {
    "add --yes": "add accept_terms=True",
    "the same command": "the same call",
    "command line)": "settings)",
}


def reword_for_python(message: str) -> str:
    """Return a message of ``train`` or ``evaluate`` with the arguments of the function in place of the options."""

    def reword_option(match: re.Match[str]) -> str:
        run, file, name, value = match.group("run", "file", "name", "value")
        if run:
            return f"medvid.train(resume={_unquote(run)!r})"
        if file:
            return f"weights={_unquote(file)!r}"
        if model := match["model"]:  # the next word may also be part of the sentence
            return f"model={model!r}" if normalise_name(model) in registry().names("model") else f"`model` {model}"
        if value:
            return f"{name}={value if value.isupper() else repr(value)}"
        return f"`{name}`" if name else match[0]

    for phrase, replacement in _PHRASES.items():
        message = message.replace(phrase, replacement)
    return _OPTION.sub(reword_option, message)


def _unquote(word: str) -> str:
    return re.sub(r"""(["'])(.*?)\1""", r"\2", word)
