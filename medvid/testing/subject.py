"""The plugin distribution under test: its components, and the conformance tests they need. Imports no torch."""

import functools
import importlib.metadata
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from medvid_core import plugins
from medvid_core.errors import PluginError, did_you_mean
from medvid_core.plugins import ENTRY_POINT_GROUP, KINDS, PluginProblem, Registry, RegistryEntry, normalise_name
from medvid_core.specs import (
    CommandSpec,
    ModelSpec,
    OutputSpec,
    PreprocessorSpec,
    ReaderSpec,
    Spec,
)

HEAVY_MODULES = ("torch", "torchvision", "monai", "timm", "transformers", "av", "cv2")
"""Modules that take seconds to import: listing plugins must not import them."""

_NON_REFERENCE_FIELDS = ("name", "base", "module", "prompts", "recorded")
"""The string fields of a spec that name components or whole modules, rather than a ``module:attribute``."""

CONFORMANCE_FOLDER = Path(__file__).with_name("conformance")

_CLASSES_BY_TASK = {
    "segmentation": (("foreground",), ("background", "chamber", "wall")),
    "classification": (("normal", "mild", "severe"),),
    "multilabel": (("stenosis", "regurgitation", "effusion"),),
    "frame_classification": (("diastole", "systole", "background"),),
    "instants": (("background", "heel strike", "toe off"),),
    "regression": (("ejection_fraction",),),
    "ordinal": (("none", "mild", "moderate", "severe"),),
    "anomaly": (("anomaly",),),
    "points": (("axis_start", "axis_end"),),
}


def make_test_outputs(task: str) -> list[OutputSpec]:
    """Return the outputs with which a component of this task is tested: one and three classes for segmentation."""
    return [OutputSpec(name="answer", task=task, classes=classes) for classes in _CLASSES_BY_TASK.get(task, ())]


@dataclass(frozen=True)
class PluginUnderTest:
    """An installed plugin distribution, with its components and its loading problems."""

    registry: Registry
    distribution: str

    @property
    def provided(self) -> list[tuple[str, RegistryEntry]]:
        """The kind and registry entry of each of its components."""
        return [(kind, entry) for kind in KINDS for entry in self.of_kind(kind)]

    def of_kind(self, kind: str) -> list[RegistryEntry]:
        """Return its components of one kind, such as "model" or "dataset"."""
        return [entry for entry in self.registry.provided[kind] if entry.distribution == self.distribution]

    @property
    def problems(self) -> list[PluginProblem]:
        """What went wrong when it was loaded."""
        return [problem for problem in self.registry.problems if problem.distribution == self.distribution]

    @property
    def modules(self) -> list[str]:
        """Names of its plugin modules."""
        entry_points = importlib.metadata.distribution(self.distribution).entry_points.select(group=ENTRY_POINT_GROUP)
        return [entry_point.module for entry_point in entry_points]

    def checks(self) -> list[Path]:
        """Return the conformance test files for the kinds of component that it provides."""
        offered = [kind for kind in KINDS if self.of_kind(kind)]
        return [CONFORMANCE_FOLDER / "plugin.py", *(CONFORMANCE_FOLDER / f"{kind}.py" for kind in offered)]

    def describe(self) -> str:
        """Return one line for the head of the test report."""
        components = ", ".join(f"{kind} {entry.spec.name}" for kind, entry in self.provided) or "nothing"
        return f"medvid plugin: {self.distribution} {self.registry.distributions[self.distribution]} ({components})"


def find_plugin(distribution: str) -> PluginUnderTest:
    """Return the installed plugin distribution of this name.

    Raises:
        PluginError: there is none, or it failed to load; the text lists those that there are, and all problems.
    """
    registry = plugins.registry()
    normalised_name = normalise_name(distribution)
    for name in registry.distributions:
        if normalise_name(name) == normalised_name:
            return PluginUnderTest(registry, name)
    loaded_names = sorted(registry.distributions)
    has_failed = any(normalise_name(problem.distribution) == normalised_name for problem in registry.problems)
    status = "did not load" if has_failed else "is not installed"
    hint = "" if has_failed else did_you_mean(distribution, loaded_names)
    lines = [f"--medvid-plugin: the plugin {distribution!r} {status}.{hint} Loaded: {', '.join(loaded_names)}."]
    raise PluginError("\n".join([*lines, *(str(problem) for problem in registry.problems)]))


def get_plugin_under_test(metafunc: pytest.Metafunc) -> PluginUnderTest:
    """Return the plugin that ``--medvid-plugin`` names."""
    distribution = metafunc.config.getoption("--medvid-plugin", default=None)
    if not distribution:
        raise pytest.UsageError("These checks need --medvid-plugin DISTRIBUTION.")
    return find_plugin(distribution)


def iterate_references(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield field and ``module:attribute`` of every reference a spec holds."""
    for name in (field.name for field in fields(spec) if field.name not in _NON_REFERENCE_FIELDS):
        value = getattr(spec, name)
        if value and isinstance(value, str):
            yield name, value
    if isinstance(spec, ModelSpec):
        for source, reference in spec.importers.items():
            yield f"importers[{source!r}]", reference
        for index, candidate in enumerate(spec.candidates):
            functions = {"inspect": candidate.inspect, "refine": candidate.refine}
            yield from ((f"candidates[{index}].{name}", text) for name, text in functions.items() if text)
        if spec.prompts:
            yield from ((f"prompts: {name}", f"{spec.prompts}:{name}") for name in ("read", "annotated"))
    if isinstance(spec, CommandSpec | ReaderSpec):
        for name in list_required_references(spec):
            yield name, f"{spec.module}:{name}"


def list_required_references(spec: Spec) -> tuple[str, ...]:
    """Return the fields of a spec that must name something, or the functions that its module must have."""
    if isinstance(spec, CommandSpec):
        return "add_arguments", "run"
    if isinstance(spec, ReaderSpec):
        return "probe", "size", "read", "read_raw"
    if isinstance(spec, PreprocessorSpec):
        return "prepare" if spec.prepare else "run", "config"
    return tuple(name for name in ("build", "index", "task", "predict", "config") if hasattr(spec, name))


@functools.cache
def find_heavy_imports(modules: tuple[str, ...]) -> list[str]:
    """Import modules in a fresh interpreter and return which heavy ones were imported with them.

    Raises:
        PluginError: a module cannot be imported; the text holds the traceback.
    """
    code = (
        "import importlib, sys\n"
        "for name in sys.argv[1].split(','): importlib.import_module(name)\n"
        "print('\\n'.join(name for name in sys.argv[2].split(',') if name in sys.modules))"
    )
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}
    process = subprocess.run(
        [sys.executable, "-c", code, ",".join(modules), ",".join(HEAVY_MODULES)],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
    )
    if process.returncode:
        raise PluginError(f"Importing {', '.join(modules)} failed:\n{process.stderr}")
    return process.stdout.split()
