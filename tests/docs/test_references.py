"""Links, files and Python names that the manual mentions exist."""

import pkgutil
import re

import pytest
from markdown.extensions.toc import slugify

import medvid

_LINK = re.compile(r"\]\(([^)\s]+)\)")
_PATH = re.compile(r"(?<![\w/.-])(?:benchmarks|docs|medvid|medvid_core|plugins|scripts|tests)/[\w/.*-]*[\w*]")
_FROM_AN_INDEX = re.compile(
    r"""(?:pip install|uv add|uv tool install)(?![^`\n]*(?:--find-links| @ ))[^`\n]* ["']?medvid-"""
)


def broken_links(docs, text) -> list[str]:
    broken = []
    for target in _LINK.findall(text.prose):
        path, _, anchor = target.partition("#")
        linked = text.path.parent / path if path else text.path
        if "://" in target or (linked.exists() and not anchor):
            continue
        titles = docs.text(linked).headings() if linked.is_file() else []
        on_the_site = {slugify(title, "-") for title in titles}
        on_a_code_host = {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}
        if anchor not in on_the_site & on_a_code_host:
            broken.append(target)
    return broken


def test_links_resolve(docs, text):
    assert broken_links(docs, text) == []


def test_links_of_the_benchmark_results_resolve(docs):
    pages = list(docs.root.glob("benchmarks/results/*.md"))
    assert pages
    for path in pages:
        assert broken_links(docs, docs.text(path)) == [], path


def test_files_and_python_names_exist(docs, text):
    paths = [path for path in _PATH.findall(text.source) if not re.search("VERSION|NAME", path)]
    assert [path for path in paths if not any(docs.root.glob(path))] == []
    for name in re.findall(r"(?<![\w.-])medvid(?:_(?!pulse)\w+|(?!\.(?:csv|json|plugins)\b))(?:\.\w+)+", text.whole):
        pkgutil.resolve_name(name)


def test_pages_that_the_code_names_exist(docs):
    patterns = ("medvid*/**/*.py", "plugins/**/*.py", "benchmarks/*.py", "benchmarks/results/*.md", ".ci/*")
    for path in (path for pattern in patterns for path in docs.root.glob(pattern) if path.is_file()):
        for page in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text("utf-8")):
            assert (docs.root / page).is_file(), f"{path} names {page}"


def test_every_picture_is_shown(docs):
    shown = "".join(text.source for text in docs.manual())
    assert [path.name for path in (docs.folder / "images").iterdir() if f"images/{path.name}" not in shown] == []


def test_the_api_reference_lists_what_is_exported(docs):
    listed = {title for page in ("python", "plugin") for title in docs.text(f"docs/reference/{page}-api.md").headings()}
    assert set(medvid.__all__) - listed == {"hookimpl"}


def test_generated_parts_are_current(docs):
    stale = [page for page in docs.pages() if docs.generator.renew(docs.source(page)) != docs.source(page)]
    assert stale == [], "renew them with: uv run python docs/generate.py"


def test_a_page_needs_no_site_to_be_read(text):
    assert re.findall(r"^ *(?:!!!|:::|===|:  |<!-- medvid).*|\{ [#.].*\}", text.prose, re.MULTILINE) == []


def test_the_reference_leaves_out_only_the_internal_members(docs):
    section = docs.generator.describe_objects(["medvid.Prediction"])
    assert "`measurements: Mapping[str, Any] = {}`" in section
    assert "Prediction.plot()" in section
    assert "stills" not in section
    assert "add_measurements" not in section


def test_no_package_of_ours_is_installed_from_an_index(text):
    """The names are not published, so a stranger could own them."""
    assert _FROM_AN_INDEX.findall(text.source.replace("\\\n", " ")) == []


@pytest.mark.parametrize("line", ["pip install medvid-vivim", 'uv pip install -U "medvid-standard[explain]"'])
def test_an_install_from_an_index_is_noticed(line):
    assert _FROM_AN_INDEX.search(line)


def test_no_machine_path_is_named(text):
    assert not re.search(r"/(work|home|root|tmp|mnt)/", text.source)
