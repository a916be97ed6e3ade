"""Imports point one way, from plugins to the core. The contracts in pyproject.toml say how; the rest is here."""

import ast
import pkgutil
import re
import subprocess
import sys
import tarfile
import tomllib
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CORE, PROGRAM = ROOT / "medvid_core", ROOT / "medvid"
SHIPPED = {
    path.parent.name: path.parent for path in sorted((ROOT / "plugins").glob("*/*/plugin.py"))
}  # import name → package folder
STANDARD = SHIPPED["medvid_standard"]
MOST_FILES = 35
"""A folder of the source that would hold more files directly is divided into packages."""
SHARED = ("medvid_scan", "medvid_standard", "medvid_encoders", "medvid_annotate", "medvid_clinic", "medvid_deploy")
PLUGINS = {name: folder for name, folder in SHIPPED.items() if name not in SHARED}

EXAMPLES = (
    "medvid/template",
    "plugins/monai/medvid_monai",
    "tests/docs/medvid_methods",
    "tests/integration/ninth/medvid_level",
    "tests/plugins/acme_hooks.py",
    "tests/plugins/acme_occlude",
    "tests/plugins/acme_video",
)
"""The plugins that the manual shows to authors."""

UNPROMISED = {
    "medvid.formatting": "counted",
    "medvid.planning.authors": "FEW_PATIENTS MIN_VALIDATION_PATIENTS",
    "medvid.planning.budget": "Schedule",
    "medvid.planning.dataset_statistics": "DatasetStatistics",
    "medvid.runs.weights": "record_normalisation",
    "medvid.settings.parsing": "quote_setting",
    "medvid.system.packages": "install_command",
    "medvid_core.arrays": "Array",
    "medvid_core.errors": "did_you_mean raise_if_unavailable shell_quote",
    "medvid_core.weights": "get_download_folder",
    "medvid_standard.prepare": "to_plain_data",
    "medvid_standard.unet": "CANDIDATES WEIGHTS choose_common_exposure",
}
"""What our four systems import beyond the table of promised names. Never add to it."""

LIGHT = ("medvid_core.specs", "medvid_core.hookspecs", "medvid_standard.pretrained")
"""All that a plugin.py and its catalogue may import, besides the standard library."""

AS_PLUGIN = ("plugin.py", "doctor_command.py", "doctor_benchmark.py", "doctor_steps.py")
"""Files that only the core imports."""


def imports(path):
    """Yield (module, name) of every import in a file, those inside functions too; name is "" for whole modules."""
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            yield from ((alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path.relative_to(ROOT)}:{node.lineno} imports relatively"
            yield from ((node.module, alias.name) for alias in node.names)


def files(folder):
    return sorted(path for path in folder.rglob("*.py"))


def read_promise():
    """Return (module, name) of all that the guide for authors lets a plugin import."""
    section = (ROOT / "docs/write-a-plugin.md").read_text("utf-8").partition("## Stable API")[2]
    rows = re.findall(r"^\| `([\w.]+)` \| (.+) \|$", section, re.MULTILINE)
    promised = {(module, name) for module, cell in rows for name in re.findall(r"`(\w+)`", cell)}
    main_names = {name for module, name in promised if module == CORE.name}
    for module in re.findall(r"`([\w.]+)`", section.rpartition("|")[2]):
        promised |= {(module, name) for name in main_names if hasattr(pkgutil.resolve_name(module), name)}
    return promised


def list_unpromised(paths):
    """Return (module, name) of what these files import from the framework, although the table does not name it."""
    promised = read_promise()
    promised |= {(module, "") for module, _ in promised}
    framework = (CORE.name, PROGRAM.name, *SHARED)
    return {each for path in paths for each in imports(path) if each[0].partition(".")[0] in framework} - promised


def count_files(package):
    """Return the number of files that lie directly in each folder of a package."""
    paths = [path for path in package.rglob("*") if path.is_file() and not path.name.startswith(".")]
    return Counter(path.parent for path in paths if "__pycache__" not in path.parts)


def read_guide(package):
    """Return the first lines of ``__init__.py``, which lead newcomers through the rest."""
    return ast.get_docstring(ast.parse((package / "__init__.py").read_text("utf-8")))


def where(path):
    return path.relative_to(ROOT).as_posix()


def under(module, package):
    return module == package or module.startswith(f"{package}.")


def ours(path):
    """Return the packages of this workspace that a file imports."""
    packages = {module.split(".")[0] for module, _ in imports(path) if module.startswith("medvid")}
    return {CORE.name if package == PROGRAM.name else package for package in packages}  # these two share a wheel


def test_plugins_are_found():
    assert {"medvid_vivim", *SHARED} <= {*SHIPPED}


def test_the_contracts_on_imports_are_kept():
    pytest.importorskip("importlinter")
    lint = "from importlinter.cli import lint_imports_command; lint_imports_command(['--no-cache'])"
    done = subprocess.run([sys.executable, "-X", "utf8", "-c", lint], cwd=ROOT, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 broken" in done.stdout


def test_the_contracts_cover_every_package():
    linter = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]
    contracts = {contract["name"]: contract for contract in linter["contracts"]}
    order = " | ".join(linter["contracts"][0]["layers"]).split(" | ")
    packages = {"medvid", CORE.name, *SHIPPED}
    assert {*linter["root_packages"]} == {*order} == {*contracts["No circles"]["ancestors"]} == packages


def test_the_core_knows_no_lesions_temporal_stages_or_plugins_of_ours():
    """Never add to these exceptions. The table of earlier defaults is not searched: it describes stored files."""
    exceptions = {
        ("medvid_core/models/info.py", "lesion"),  # a field of model files
        ("medvid_core/specs.py", "lesion"),  # a field of their outputs
        ("medvid_core/specs.py", "temporalstage"),  # a docstring lists the optional members of a network
    }
    words = ("lesion", "temporalstage", *(name.replace("_", "") for name in SHIPPED), "vivim", "medivista", "cnnmamba")
    texts = {where(path): re.sub(r"[\s_-]", "", path.read_text("utf-8").lower()) for path in files(CORE)}
    assert {(file, word) for file, text in texts.items() for word in words if word in text} == exceptions


def test_no_folder_of_the_source_is_crowded():
    counts = [each for package in (CORE, PROGRAM, *SHIPPED.values()) for each in count_files(package).items()]
    assert {where(folder): count for folder, count in counts if count > MOST_FILES} == {}


def test_the_core_imports_neither_the_program_nor_its_libraries():
    found = {
        (where(path), module)
        for path in files(CORE)
        for module, _ in imports(path)
        if module.partition(".")[0] in ("medvid", "av", "huggingface_hub")
    }
    assert found == set()


@pytest.mark.slow
def test_the_whole_core_loads_without_the_program():
    """This also sees imports through old paths. Accelerate loads huggingface_hub, so only `av` is ruled out here."""
    paths = [path.relative_to(ROOT).with_suffix("") for path in files(CORE) if path.stem != "__main__"]
    modules = [".".join(path.parts).removesuffix(".__init__") for path in paths]
    code = f"import sys\nsys.modules.update(medvid=None, av=None)\nfor name in {modules}: __import__(name)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_only_its_plugin_imports_monai():
    packages = {package.name: files(package) for package in (CORE, PROGRAM, *SHIPPED.values())}
    importing = {
        name for name in packages for path in packages[name] for module, _ in imports(path) if under(module, "monai")
    }
    assert importing == {"medvid_monai"}


def test_core_and_program_name_no_other_package():
    for path in (*files(CORE), *files(PROGRAM)):
        named = {name for name in SHIPPED if name in path.read_text("utf-8")}
        if where(path) == "medvid/system/hashes.py":  # hashes of what was once part of the core stay as they were
            named.discard("medvid_standard")
        assert named == set(), where(path)


def test_every_promised_name_can_be_imported():
    for module, name in read_promise():
        pkgutil.resolve_name(f"{module}:{name}")


@pytest.mark.parametrize("package", [CORE.name, PROGRAM.name])
def test_a_main_package_exports_what_is_promised(package):
    assert {name for module, name in read_promise() if module == package} == {*pkgutil.resolve_name(package).__all__}


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_imports_only_promised_names(example):
    paths = [ROOT / example] if example.endswith(".py") else files(ROOT / example)
    assert paths
    assert list_unpromised(paths) == set()


def test_the_examples_of_the_last_release_import_only_promised_names(tmp_path):
    with tarfile.open(ROOT / "tests/compat/guides/0.9.0.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    assert list_unpromised(files(tmp_path)) == set()


def test_the_code_in_the_manual_imports_only_promised_names(tmp_path):
    manual = "".join(page.read_text("utf-8") for page in (ROOT / "docs").rglob("*.md"))
    (tmp_path / "manual.py").write_text("\n".join(re.findall(r"^from medvid.+", manual, re.MULTILINE)), "utf-8")
    assert list_unpromised([tmp_path / "manual.py"]) == set()


def test_the_four_systems_import_few_other_names():
    listed = {(module, name) for module, names in UNPROMISED.items() for name in names.split()}
    assert list_unpromised(path for folder in PLUGINS.values() for path in files(folder)) == listed


DECLARATION_MODULES = {"medvid_vivim": ["learning_rates"], "medvid_medivista_sam": ["weights"]}


@pytest.mark.parametrize("plugin", SHIPPED)
def test_plugin_module_declares_and_does_nothing_else(plugin):
    paths = [SHIPPED[plugin] / "plugin.py", *files(SHIPPED[plugin] / "catalogue")]
    declarations = DECLARATION_MODULES.get(plugin, ())  # they are held to the same rule
    paths += [SHIPPED[plugin] / f"{name}.py" for name in declarations]
    body = [node for path in paths for node in ast.parse(path.read_text("utf-8")).body]
    modules = {node.module for node in body if isinstance(node, ast.ImportFrom)}
    modules |= {alias.name for node in body if isinstance(node, ast.Import) for alias in node.names}
    modules = {module for module in modules if not under(module, f"{plugin}.catalogue")}
    modules -= {f"{plugin}.{name}" for name in declarations}
    assert {module for module in modules if module.startswith("medvid")} <= set(LIGHT)
    assert modules - set(LIGHT) <= {"__future__", "collections.abc", "dataclasses", "typing"}


@pytest.mark.parametrize("plugin", [name for name in PLUGINS if name != "medvid_monai"])  # it has no weights to import
def test_plugin_holds_the_files_that_all_hold(plugin):
    names = {path.stem for path in PLUGINS[plugin].iterdir()}
    assert {"__init__", "plugin", "config", "network", "importer", "py"} <= names  # py: py.typed


@pytest.mark.parametrize("plugin", SHIPPED)
def test_distribution_is_declared_like_the_others(plugin):
    """It asks for every package of this workspace that it imports, and for no other."""
    project = tomllib.loads((SHIPPED[plugin].parent / "pyproject.toml").read_text("utf-8"))
    name = project["project"]["name"]
    assert name.replace("-", "_") == plugin
    assert f"{plugin}.plugin" in project["project"]["entry-points"]["medvid.plugins"].values()
    assert project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"] == [plugin]
    asked = {re.match(r"[\w-]+", text)[0].replace("-", "_") for text in project["project"]["dependencies"]}
    needed = set().union(*(ours(path) for path in files(SHIPPED[plugin]) if path.name not in AS_PLUGIN)) - {plugin}
    named = {name for name in SHIPPED if any(name in path.read_text("utf-8") for path in files(SHIPPED[plugin]))}
    assert needed <= asked
    assert {name for name in asked if name.startswith("medvid_")} <= needed | named | {"medvid_core", "medvid_standard"}


def test_wheel_of_core_holds_no_plugin():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    assert project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"] == ["medvid_core", "medvid"]
    assert not any(text.startswith("medvid") for text in project["project"]["dependencies"])


@pytest.mark.parametrize("package", [CORE, PROGRAM, STANDARD], ids=lambda path: path.name)
def test_the_guide_to_a_package_names_files_that_exist(package):
    named = re.findall(r"``([\w/]+(?:\.py|/))``", read_guide(package))
    assert len(named) > 10
    assert [name for name in named if not (package / name).exists()] == []


def test_the_guide_to_standard_names_every_folder_and_top_module():
    folders = [f"{folder.relative_to(STANDARD).as_posix()}/" for folder in count_files(STANDARD) if folder != STANDARD]
    modules = [path.name for path in STANDARD.glob("*.py") if path.stem != "__init__"]
    guide = read_guide(STANDARD)
    assert [name for name in (*folders, *modules) if f"``{name}``" not in guide] == []


def test_the_guide_to_the_program_names_every_folder():
    folders = [f"{folder.name}/" for folder in count_files(PROGRAM) if folder.parent == PROGRAM]
    assert [name for name in folders if f"``{name}``" not in read_guide(PROGRAM)] == []


@pytest.mark.parametrize("package", [PROGRAM, STANDARD], ids=lambda path: path.name)
def test_the_places_to_edit_in_a_guide_exist(package):
    places = re.findall(r"``(\w+)``\s+in\s+``([\w/]+\.py)``", read_guide(package))
    assert len(places) >= 5
    for name, file in places:
        assert re.search(rf"^(def )?{name}\b", (package / file).read_text("utf-8"), re.MULTILINE), (name, file)
