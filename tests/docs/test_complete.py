"""Whatever a user can type or implement is in the documentation."""

import re

import pytest
import yaml

from medvid import open_dataset
from medvid.settings.run import SECTIONS, TOP_LEVEL
from medvid_core import plugins
from medvid_core.config.settings import COMPONENT_SECTIONS
from medvid_core.data.cases import Batch
from medvid_core.specs import resolve
from medvid_standard.catalogue.common import TASKS


def configuration(docs) -> dict[str, dict]:
    """mkdocs.yml, whose tags for Python objects are of no interest here."""
    return yaml.safe_load((docs.root / "mkdocs.yml").read_text(encoding="utf-8"))


def nav_pages(entries) -> list[str]:
    pages = []
    for entry in entries:
        for value in entry.values():
            pages += nav_pages(value) if isinstance(value, list) else [value]
    return pages


def test_navigation_holds_every_page_once(docs):
    assert sorted(nav_pages(configuration(docs)["nav"])) == sorted(docs.pages())


def test_the_home_page_links_to_every_page(docs):
    home = docs.source("index.md")
    assert [page for page in docs.pages() if f"]({page})" not in home] == ["index.md"]


def test_a_shared_setting_is_explained_again_only_if_it_differs(docs):
    explained = {}
    docs.generator.settings("model", "cnn-gru", explained)
    own, _, shared = docs.generator.settings("model", "cnn-transformer", explained).partition("As for [cnn-gru]")
    assert "| `model.heads` |" in own
    assert "`model.encoder`, `model.width`, `model.layers` (default `4`)," in shared
    assert "`model.encoder`" not in own


def test_every_command_and_option_is_documented(docs):
    page = docs.source("reference/cli.md")
    common = page.partition("\n## Common options\n")[2].partition("\n## ")[0]
    for name, parser in docs.generator.commands().items():
        section = page.partition(f"\n## {name}\n")[2].partition("\n## ")[0]
        assert section, f"no section for the command {name}"
        for action in parser._actions:
            assert action.help, f"{name} {action.dest} has no help text"
            for option in action.option_strings or [action.metavar or action.dest]:
                assert option.replace("|", r"\|") in common + section, f"{name} {option} is not documented"


def test_every_key_of_core_is_documented_with_its_meaning(docs):
    page = docs.source("reference/configuration.md")
    for section, config_class in SECTIONS.items():
        for key, kind, _default, meaning in docs.generator.key_rows(section, config_class):
            assert key in page, f"{key} is not documented"
            assert kind
            assert meaning, f"the docstring of {config_class.__name__} does not say what {key} means"
    for key in (*TOP_LEVEL, *COMPONENT_SECTIONS, "dataset.root"):
        assert f"| `{key}` |" in page


OURS = (
    "medvid-standard",
    "medvid-vivim",
    "medvid-cnn-mamba",
    "medvid-medivista-sam",
    "medvid-two-stream",
    "medvid-encoders",
    "medvid-monai",
    "medvid-annotate",
    "medvid-clinic",
    "medvid-deploy",
)


@pytest.mark.parametrize(
    ("kind", "page"),
    [
        ("model", "reference/model-settings.md"),
        ("dataset", "reference/dataset-settings.md"),
        ("loss", "reference/losses-and-metrics.md"),
    ],
)
def test_every_component_and_setting_is_documented(docs, kind, page):
    text = docs.source(page)
    for provided in plugins.registry().provided[kind]:
        if provided.distribution not in OURS:
            continue  # others that happen to be installed document themselves
        section = text.partition(f"## {provided.spec.name}\n")[2].partition("\n#")[0]
        assert section, f"no section for {provided.full_name}"
        config_class = resolve(provided.spec.config)
        for key, _kind, _default, meaning in docs.generator.key_rows(kind, config_class):
            assert key in section, f"{provided.full_name}: {key} is not documented"
            assert meaning, f"the docstring of {config_class.__name__} does not say what {key} means"


def test_every_metric_of_core_has_its_formula(docs):
    formulas = docs.source("reference/losses-and-metrics.md")
    first_cells = "".join(re.findall(r"^\| [^|]+\|", formulas, re.MULTILINE))
    for provided in plugins.registry().provided["metric"]:
        if provided.distribution == "medvid-standard":
            assert f"`{provided.spec.name}`" in first_cells


def test_every_task_is_documented(docs):
    for page in ("how-to/tasks.md", "reference/plugin-api.md"):
        assert [task for task in TASKS if f"`{task}`" not in docs.source(page)] == [], page


def test_every_key_of_a_batch_is_typed_and_documented():
    index = open_dataset("echo-phantom", cases=1)
    assert sample_keys(index.cases[0]) <= Batch.__annotations__.keys()
    for key in Batch.__annotations__:
        assert f"\n    {key}: " in Batch.__doc__, f"{key} is not documented"


def sample_keys(case) -> set[str]:
    from medvid_core.config.settings import ClipConfig
    from medvid_core.data.loader import ClipPlan, load_sample
    from medvid_core.data.sampling import get_window_indices
    from medvid_core.specs import ClipSpec

    clip = ClipConfig(frames=2, size=(32, 32))
    return load_sample(case, *get_window_indices(0, case.frames, clip), ClipPlan(clip, ClipSpec())).keys()


@pytest.mark.slow
def test_site_builds_without_warning_and_fetches_nothing(docs, tmp_path):
    from mkdocs.commands.build import build
    from mkdocs.config import load_config

    build(load_config(str(docs.root / "mkdocs.yml"), site_dir=str(tmp_path), strict=True))
    fetched = re.compile(r"<(?:script|img|iframe)[^>]+src=[\"']?(?:https?:)?//|<link[^>]+rel=[\"']?stylesheet[^>]+//")
    pages = list(tmp_path.rglob("*.html"))
    assert pages
    for path in pages:
        assert not fetched.search(path.read_text(encoding="utf-8")), path
