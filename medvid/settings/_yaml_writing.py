"""Write settings as YAML."""

from __future__ import annotations

import enum
import re
from pathlib import PurePath
from typing import Any

import yaml

_TAG = "tag:yaml.org,2002:"


class _Dumper(yaml.SafeDumper):  # type: ignore[misc]
    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, text: str) -> Any:
        number = re.fullmatch(r"[-+]?([_.]*\d[\d_.]*(e[-+]?\d+)?|inf(inity)?|nan)|[yn]", text, re.IGNORECASE)
        style = '"' if not text.isprintable() else "'" if number or "${" in text else None
        return self.represent_scalar(f"{_TAG}str", text, style)

    def process_tag(self) -> None:
        if isinstance(self.event, yaml.ScalarEvent) and "${" in self.event.value:
            self.event.implicit = (False, False)  # written with !!str
        super().process_tag()


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_multi_representer(PurePath, lambda dumper, path: dumper.represent_text(str(path)))
_Dumper.add_multi_representer(enum.Enum, lambda dumper, member: dumper.represent_text(member.name))


def to_yaml(data: Any) -> str:
    """Return plain data as YAML that the program reads back; a text that looks like an expression is marked."""
    return str(yaml.dump(data, Dumper=_Dumper, allow_unicode=True, sort_keys=False))
