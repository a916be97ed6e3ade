"""Everything imported is declared, and what is declared has wheels for every supported system and Python."""

import re
import sys
import tomllib
from pathlib import Path
from urllib.parse import unquote

import pytest
from packaging.requirements import Requirement
from packaging.tags import compatible_tags, cpython_tags, mac_platforms
from packaging.utils import canonicalize_name, parse_wheel_filename

from medvid.system.packages import PACKAGES
from medvid_core.installer import CORE, TORCH_FOR_MONAI

ROOT = Path(__file__).parents[2]
FOLDERS = {CORE: ROOT} | {name: ROOT / "plugins" / package.folder for name, package in PACKAGES.items()}
PROJECTS = {name: tomllib.loads((folder / "pyproject.toml").read_text("utf-8")) for name, folder in FOLDERS.items()}
DISTRIBUTIONS = {"nrrd": "pynrrd", "PIL": "pillow", "cv2": "opencv-python-headless", "yaml": "pyyaml"}
"""Import names that differ from the name to install."""

GLIBC = ("2014", *(f"_2_{minor}" for minor in range(5, 29)))
PYTHONS = (14,)  # ONNX Runtime has no wheels for 3.15
SYSTEMS = {
    ("win32", "Windows", "AMD64", "nt"): ["win_amd64"],
    ("darwin", "Darwin", "arm64", "posix"): list(mac_platforms((14, 0), "arm64")),
    **{
        ("linux", "Linux", machine, "posix"): [f"manylinux{glibc}_{machine}" for glibc in GLIBC]
        for machine in ("x86_64", "aarch64")
    },
}
"""Values of environment markers → the platforms of wheels that install there."""


def requirements(name, extras=True):
    project = PROJECTS[name]["project"]
    optional = project.get("optional-dependencies", {}) if extras else {}
    wanted = [texts for extra, texts in optional.items() if extra not in ("dev", "docs")]
    return [Requirement(text) for texts in (project["dependencies"], *wanted) for text in texts]


def declared(name, extras=True):
    """What a package asks for, also through the packages of ours that it needs, but without their extras."""
    own = {canonicalize_name(each.name) for each in requirements(name, extras)}
    return own.union(*(declared(needed, extras=False) for needed in own & {*PROJECTS} - {name}))


@pytest.mark.parametrize("name", PROJECTS)
def test_every_imported_library_is_declared(name):
    imported = set()
    for path in FOLDERS[name].glob("medvid*/**/*.py"):
        text = path.read_text("utf-8")
        imported |= {*re.findall(r"(?m)^\s*from (\w+)[\w.]* import ", text)}
        imported |= {*re.findall(r"(?m)^\s*import (\w+)[\w.]*(?: as \w+)?(?:  #.*)?$", text)}
    libraries = {module for module in imported - sys.stdlib_module_names if not module.startswith("medvid")}
    assert libraries
    assert {canonicalize_name(DISTRIBUTIONS.get(module, module)) for module in libraries} - declared(name) == set()


@pytest.mark.parametrize("name", PROJECTS)
def test_every_library_has_a_lower_bound(name):
    """``.ci/lowest`` tries them."""
    libraries = [each for each in requirements(name) if each.name not in PROJECTS]
    assert [str(each) for each in libraries if ">=" not in str(each.specifier)] == []


@pytest.mark.parametrize("system", ["darwin", "linux", "win32"])
def test_only_a_mac_refuses_the_pytorch_whose_batch_normalisation_is_wrong_there(system):
    needed = [each for each in requirements(CORE) if not each.marker or each.marker.evaluate({"sys_platform": system})]
    assert all("2.13.0" in each.specifier for each in needed if each.name == "torch") == (system != "darwin")


@pytest.mark.parametrize("name", PROJECTS)
def test_only_the_plugin_for_monai_needs_it_and_holds_pytorch_back(name):
    """``.ci/newest`` shows whether the bound can be lifted."""
    is_bound = any("2.16.0" not in each.specifier for each in requirements(name) if each.name == "torch")
    assert is_bound == ("monai" in declared(name)) == (name == "medvid-monai")


def test_commands_that_replace_pytorch_keep_its_bound():
    """An installer does not consider the requirements of packages that the command does not name."""
    (needed,) = [each for each in requirements("medvid-monai") if each.name == "torch"]
    assert {*Requirement(TORCH_FOR_MONAI).specifier} == {each for each in needed.specifier if each.operator == "<"}
    assert f'"{TORCH_FOR_MONAI}" torchvision' in (ROOT / "docs/install.md").read_text("utf-8")


def test_a_new_plugin_needs_only_pytest_for_its_tests():
    project = tomllib.loads((ROOT / "medvid/template/pyproject.toml").read_text("utf-8"))["project"]
    assert project["optional-dependencies"]["test"] == ["pytest"]
    assert not {"moto", "flask"} & declared(CORE)


@pytest.fixture(scope="module")
def locked(uv, call):
    """What ``uv run`` installs, with the page: each requirement, and the tags of its wheels."""
    listing = call(uv, "export", "--group", "serve", "--no-hashes", "--no-emit-workspace", cwd=ROOT)
    tags = {
        f"{package['name']}=={package['version']}": {
            tag
            for wheel in package.get("wheels", ())
            for tag in parse_wheel_filename(unquote(wheel.get("url") or wheel["path"]).rpartition("/")[2])[3]
        }
        for package in tomllib.loads((ROOT / "uv.lock").read_text("utf-8"))["package"]
    }
    wanted = [Requirement(line) for line in listing.splitlines() if re.match(r"\w", line)]
    return [(each, tags[f"{each.name}{each.specifier}"]) for each in wanted]


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize("system", SYSTEMS, ids="-".join)
def test_a_clone_installs_without_a_compiler(locked, system, python):
    markers = dict(zip(("sys_platform", "platform_system", "platform_machine", "os_name"), system, strict=True))
    markers |= {"python_version": f"3.{python}", "python_full_version": f"3.{python}.2"}
    platforms = SYSTEMS[system]
    accepted = {*cpython_tags((3, python), [f"cp3{python}"], platforms), *compatible_tags((3, python), None, platforms)}
    needed = {each.name: tags for each, tags in locked if not each.marker or each.marker.evaluate(markers)}
    assert {"torch", "numba", "fastapi", "pytest"} <= {*needed}
    assert [name for name, tags in needed.items() if not tags & accepted] == []


@pytest.mark.slow
def test_every_library_of_a_clone_is_pinned(locked):
    pins = PROJECTS[CORE]["tool"]["uv"]["constraint-dependencies"]
    assert {each.name for each, _ in locked} - {Requirement(pin).name for pin in pins} == set()
