"""The documentation as the tests see it."""

import functools
import importlib
import re
import tarfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
_FENCE = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_GENERATED = re.compile(r"^<!-- medvid: .*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
MANUAL = sorted(
    path.relative_to(ROOT).as_posix()
    for pattern in ("docs/**/*.md", "README.md", "CONTRIBUTING.md", "CHANGELOG.md", "plugins/*/README.md")
    for path in ROOT.glob(pattern)
)
"""All that is written for users."""


class Text:
    """One Markdown file: ``whole``, its ``source`` without the generated parts, and the ``prose`` of that."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.whole = path.read_text(encoding="utf-8")
        self.source = _GENERATED.sub("", self.whole)
        self.prose = _FENCE.sub("", self.source)

    def headings(self) -> list[str]:
        """Return the titles, also those of generated parts."""
        return re.findall(r"^#+ (.+)$", _FENCE.sub("", self.whole), re.MULTILINE)

    def blocks(self, *languages: str) -> list[str]:
        """Return the code blocks in these languages."""
        return [textwrap.dedent(code) for language, code in _FENCE.findall(self.source) if language in languages]

    def spans(self) -> list[str]:
        """Return the code in sentences and tables."""
        return [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", self.prose)]


class Docs:
    """The folder ``docs`` and what is in it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "docs"

    def pages(self) -> Iterator[str]:
        """Yield the path of every page, relative to the folder."""
        for path in sorted(self.folder.rglob("*.md")):
            yield path.relative_to(self.folder).as_posix()

    def text(self, path: str | Path) -> Text:
        """Return a file by its path in the repository."""
        return Text(self.root / path)

    def manual(self) -> list[Text]:
        """Return the pages, the READMEs and the changelog."""
        return [self.text(path) for path in MANUAL]

    def source(self, page: str) -> str:
        """Return a page as it is written."""
        return (self.folder / page).read_text(encoding="utf-8")

    @functools.cached_property
    def generator(self) -> ModuleType:
        """``docs/generate.py``, which fills the tables."""
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(self.folder)
            return importlib.import_module("generate")


@pytest.fixture(scope="session")
def docs() -> Docs:
    return Docs(ROOT)


@pytest.fixture(scope="session")
def released(tmp_path_factory) -> Docs:
    """The manual of release 0.9.0, with the template and the example plugins that it points to."""
    root = tmp_path_factory.mktemp("released")
    with tarfile.open(ROOT / "tests/compat/guides/0.9.0.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(root)
    return Docs(root)


@pytest.fixture(params=MANUAL)
def text(request, docs) -> Text:
    """Each file of the manual in turn."""
    return docs.text(request.param)


@pytest.fixture(params=[path for path in MANUAL if Text(ROOT / path).blocks("python")])
def text_with_python(request, docs) -> Text:
    """Each file that has Python blocks in turn."""
    return docs.text(request.param)
