"""Keep the import paths of earlier releases working. medvid's own code uses none of them.

A module that moved whole is the same object under both names. A module that was split forwards each name.
"""

from __future__ import annotations

import contextlib
import importlib
import operator
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

MOVED: dict[str, dict[str, str]] = {
    "medvid_clinic": {
        "datasets.mimic_tables": "collect.mimic_tables",
    },
    "medvid_core": {
        "cli.predict": "cli.options",
        "cli.weights": "cli.options",
        "compose": "config.composition config.sections config.parsing config.datasets config.resolved config.values",
        "config": "config.settings",
        "config.composition": "config.resolved",
        "config.parsing": "config.values",
        "data.contents": (
            "data.contents data.parts content_of=Content.of contents_of=Content.of_each masks_key=Content.key_of "
            "remember=Content.remember"
        ),
        "data.folds": "data.folds data._released read_folds=Folds.read",
        "data.identity": "runs._released data.identity data.memory fingerprint=video_fingerprint",
        "data.index": "data.parts",
        "data.loader": "data.training_clips data.batches",
        "data.splits": "runs.stored data.parts STRADDLING=StoredRun.STRADDLING UNTESTED=StoredRun.UNTESTED",
        "data.strata": "data._released",
        "engine.advice": "training.advice data.identity inference.cautions LEARNT_BEFORE=StoredRun.LEARNT_BEFORE",
        "engine.asked": "evaluation.plan Asked=EvaluationPlan ask=plan_evaluation",
        "engine.calibration": "inference.calibration",
        "engine.case_folders": "inference.case_folders errors",
        "engine.checkpoint": "io.checkpoint training.checkpoint",
        "engine.choose_cases": "evaluation.selection",
        "engine.devices": "runtime.devices",
        "engine.ensemble": "inference.ensemble",
        "engine.evaluate": "evaluation.evaluator",
        "engine.folder": "runs.folder",
        "engine.inference": (
            "inference.windows inference.cutting inference.prompted specs OF_CLIPS=PoolingSpec.OF_CLIPS "
            "OF_WEIGHTS=PoolingSpec.OF_WEIGHTS"
        ),
        "engine.kept_rows": "evaluation.cache KeptRows=RowCache",
        "engine.load": "inference.loading runs._released",
        "engine.matching": "evaluation.matching",
        "engine.open_data": "data.index",
        "engine.open_videos": "inference.videos runs._released config.datasets",
        "engine.pooling": "inference.pooling",
        "engine.predict": "inference.prediction inference.predictor",
        "engine.prepare_videos": "data.preparation models.clips",
        "engine.progress": "runtime.progress",
        "engine.record": (
            "runs.record data.fingerprints runtime.environment runs.header io.json runs.stored runs._released "
            "training.header runtime.estimate"
        ),
        "engine.results": "inference.results evaluation.scored",
        "engine.resume": "training.resume runs._released training.checkpoint Past=ResumeState",
        "engine.scoring": "evaluation.scoring evaluation.alarms inference.answers evaluation.tables runs._released",
        "engine.session": "training.session training.optim training.setup training.start",
        "engine.sliding": "inference.sliding",
        "engine.strategy": "training.session",
        "engine.train": "training.trainer training.validate runtime.stopping training.optim training.step",
        "files": "io.files",
        "hashes": "data.hashes",
        "inference.pooling": "inference.studies",
        "metrics.base": "metrics.base CURVE=Metric.CURVE",
        "model_info": "models.info config.outputs",
        "models": "models.build runs._released",
        "palette": "io.colours",
        "plain": "io.json",
        "pseudonyms": "data.pseudonyms",
        "published": "models.published",
        "runtime.devices": "runtime.processes",
        "runtime.environment": "runtime.estimate",
        "tables": "io.tables",
        "training.resume": "training.checkpoint",
        "training.session": "training.start",
    },
    "medvid_encoders": {
        "features": "medvid_standard.prepare.features",
    },
    "medvid_medivista_sam": {
        "network.model": "network.assembly",
    },
    "medvid_standard": {
        "baselines": "baselines.trivial",
        "calibration.assess": "analysis.calibration",
        "calibration.decisions": "stats.decisions",
        "calibration.findings": "metrics.findings tasks.clips",
        "calibration.fit": "tools.calibrate.fit",
        "check.look": "tools.check.look",
        "check.page": "tools.check.page",
        "checklist.facts": "tools.checklist.facts",
        "checklist.items": "tools.checklist.items",
        "checklist.records": "tools.checklist.records",
        "checklist.write": "tools.checklist.write",
        "commands.board": "tools.board.command",
        "commands.calibrate": "tools.calibrate.command",
        "commands.compare": "tools.compare.command",
        "commands.cv": "tools.cv.command",
        "commands.data": "tools.check.command",
        "commands.explain": "tools.explain.command",
        "commands.preprocess": "tools.preprocess.command",
        "commands.report": "tools.report.command",
        "commands.stream": "tools.stream.command",
        "cost.cost": "tools.compare.cost",
        "cost.energy": "tools.compare.energy",
        "cost.operations": "tools.compare.operations",
        "explain.attribution": "tools.explain.attribution",
        "explain.explain": "tools.explain.explain",
        "explain.heat": "tools.explain.heat",
        "formats.dicom_header": "_retired",
        "formats.dicom_pixels": "_retired",
        "formats.series": "_retired",
        "formats.times": "shards.times",
        "metrics.beat": "measuring.beat",
        "metrics.curves": "stats.curves",
        "metrics.ejection_fraction": "_retired",
        "metrics.frames": "stats.segments",
        "metrics.ventricle": "measuring.ventricle",
        "mixed_model": "stats.mixed_model",
        "phantoms.walker": "_retired",
        "plugin": "catalogue.common",
        "prepare.ahead": "tools.preprocess.ahead",
        "report.captionbox": "render.captionbox",
        "report.captions": "render.captions",
        "report.comparison": "tools.compare.tables tools.compare.write",
        "report.comparison_html": "tools.compare.page render.tables",
        "report.cv": "tools.cv.tables tools.cv.write",
        "report.cv_html": "tools.cv.page",
        "report.draw": "render.draw",
        "report.figures": "render.figures",
        "report.plots": "render.plots report.curves",
        "report.predictions": "tasks.figures",
        "report.text": "render.text",
        "report.video": "render.video",
        "scaling.strategies": "scaling.choice",
        "shards.command": "tools.pack.command",
        "shards.pack": "tools.pack.pack",
        "stream.live": "tools.stream.live",
        "stream.stream": "tools.stream.stream",
        "studies.board": "tools.board.board",
        "studies.breakdown": "analysis.breakdown",
        "studies.compare": "tools.compare.compare",
        "studies.contrast": "analysis.contrast",
        "studies.curves": "tools.cv.curves",
        "studies.cv": "tools.cv.cv",
        "studies.cv_folds": "tools.cv.folds",
        "studies.finished": "analysis.finished analysis._released",
        "studies.grid": "tools.cv.grid",
        "studies.make_folds": "tools.cv.make_folds",
        "studies.patients": "tools.cv.patients",
        "studies.permutation": "stats.permutation",
        "studies.pooled": "tools.cv.pooled",
        "studies.statistics": "stats.intervals",
        "studies.train_many": "tools.train_many",
        "tasks.points": "measuring.points",
        "trackers": "report.trackers",
    },
    "medvid_two_stream": {
        "preprocess.compat": "testing.original_crops",
    },
}
"""Package → old module → the modules that hold its names now, and ``old=new`` for each name that has changed
(``old=Class.method`` for a static method). A name that starts with ``medvid_`` is in another package."""

_OLD = {f"{package}.{old}": homes.split() for package, table in MOVED.items() for old, homes in table.items()}
_OLD_PACKAGES = {name.rsplit(".", up)[0] for name in _OLD for up in range(1, name.count("."))}
"""The folders above old modules. Top-level packages are not among them: one that is not installed must not be found."""


def _homes(old: str) -> list[str]:
    package = old.partition(".")[0]
    return [home if home.startswith("medvid_") else f"{package}.{home}" for home in _OLD[old] if "=" not in home]


def _forward_names(module: ModuleType) -> None:
    """Make a module look for the names that it lacks in their new homes."""
    old, own = module.__name__, vars(module).get("__getattr__")
    renamed = dict(word.split("=") for word in _OLD[old] if "=" in word)

    def find(name: str) -> Any:
        with contextlib.suppress(AttributeError):
            if own:
                return own(name)
        new = renamed.get(name, name)
        # `from package import module` asks here first, and must get the module whether or not it is imported yet
        is_module = "__path__" in vars(module) and PathFinder.find_spec(name, module.__path__)
        for home in () if is_module or name.startswith("__") else _homes(old):
            if new.partition(".")[0] in vars(found := importlib.import_module(home)):
                return operator.attrgetter(new)(found)
        raise AttributeError(f"module {old!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find


class _Forwarding:
    """Wraps the loader of a module that still exists, but has lost names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _forward_names(module)


class _Finder:
    """Finds old modules, and loads those that are gone."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _OLD and name not in _OLD_PACKAGES:
            return None
        others = [each for each in sys.meta_path if hasattr(each, "find_spec") and type(each).__module__ != __name__]
        spec = next(filter(None, (finder.find_spec(name, path) for finder in others)), None)
        if spec is None or spec.origin is None:  # without an origin, it is a folder that an update left behind
            return ModuleSpec(name, self, is_package=name in _OLD_PACKAGES)  # type: ignore[arg-type]
        if name in _OLD:
            spec.loader = _Forwarding(spec.loader)  # type: ignore[assignment]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if len(_OLD.get(old, ())) == 1 and old not in _OLD_PACKAGES:
            sys.modules[old] = importlib.import_module(_homes(old)[0])
        elif old in _OLD:
            _forward_names(module)
            names = [name for home in _homes(old) for name in vars(importlib.import_module(home))]
            names += [word.partition("=")[0] for word in _OLD[old] if "=" in word]
            vars(module)["__all__"] = sorted({name for name in names if not name.startswith("_")})


_FINDER = _Finder()


def install() -> None:
    """Make the old paths importable."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
