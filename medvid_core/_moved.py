"""Keep the import paths of earlier releases working. medvid's own code uses none of them.

A module that moved whole is the same object under both names. A module that was split forwards each name, and a
package forwards the names that it exported. A new home is imported only when one of its old names is asked for.
"""

from __future__ import annotations

import contextlib
import operator
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

MOVED: dict[str, dict[str, str]] = {
    "medvid": {
        "cohort.contents": (
            "Looking=MaskScanner changed=stat_file read_each=read_in_parallel is_known=is_scanned "
            "empty_masks=warn_of_empty_masks need_not_be_learnt=list_optional_classes"
        ),
        "cohort.index": "look_at=scan_contents damaged_masks=find_damaged_masks loose_videos=find_loose_videos",
        "cohort.splits": "divide=split_usable_cases recorded_splits=restore_splits few_reasons=summarise_reasons",
        "prediction.studies": (
            "choice_notes=warn_of_pooling_choice other_views=warn_of_other_views study_notes=describe_pooling"
        ),
        "settings.composition": "chosen_model=choose_model",
        "settings.parsing": "with_names=expand_short_keys",
        "system.devices": "accelerator=create_accelerator one_process=create_local_accelerator",
        "system.environment": (
            "command=get_command_line environment=describe_environment peak_memory_mib=measure_peak_mib "
            "process_peak_mib=measure_process_peak_mib linux_kib=read_linux_kib recorded_as=record_command_as"
        ),
        "training.resume": "anew=advise_new_run",
    },
    "medvid_clinic": {
        "datasets.mimic_tables": "collect.mimic_tables",
    },
    "medvid_core": {
        "api": "medvid.api",
        "builtin": "medvid.builtin",
        "cli.evaluate": "medvid.cli.evaluate",
        "cli.import_": "medvid.cli.import_",
        "cli.main": "medvid.cli.main",
        "cli.new_plugin": "medvid.cli.new_plugin",
        "cli.options": "medvid.cli.options",
        "cli.plugins": "medvid.cli.plugins",
        "cli.predict": "medvid.cli.predict medvid.cli.options",
        "cli.train": "medvid.cli.train",
        "cli.usage": "medvid.cli.usage",
        "cli.weights": "medvid.cli.weights medvid.cli.options",
        "components": "medvid.components",
        "compose": (
            "medvid.settings.composition config.sections medvid.settings.parsing medvid.settings.datasets "
            "config.resolved config.values"
        ),
        "config": "config.settings",
        "config.composition": "medvid.settings.composition config.resolved",
        "config.datasets": "medvid.settings.datasets",
        "config.layers": "medvid.settings.layers",
        "config.parsing": "medvid.settings.parsing config.values",
        "config.resolved": (
            "Composed=ResolvedConfig preset_settings=get_preset_settings implied=derive_settings "
            "typed_for=convert_model_settings"
        ),
        "config.values": "with_texts=map_strings",
        "contract": "given=describe_batch_on_error check_parts=check_loss_parts",
        "data._released": "medvid._released",
        "data.batches": "expanded=expand_batch without=drop_clips",
        "data.cases": "altered=replace_fields without_mask=drop_masks known_each=have_targets same_scale=is_same_scale",
        "data.contents": (
            "medvid.cohort.contents data.parts content_of=Content.of contents_of=Content.of_each "
            "masks_key=Content.key_of remember=Content.remember"
        ),
        "data.drawn": "medvid.cohort.drawn",
        "data.extra_streams": "read_others=read_extra_streams finished_stream=scale_stream",
        "data.fan": "medvid.media.fan",
        "data.fingerprints": "medvid.cohort.fingerprints",
        "data.folds": "medvid.cohort.folds medvid._released read_folds=Folds.read",
        "data.handover": "handed_over=pack_for_handover",
        "data.identity": "medvid.cohort.identity medvid._released medvid.cohort.memory fingerprint=video_fingerprint",
        "data.index": "medvid.cohort.index data.parts medvid._released medvid.cohort.targets",
        "data.loader": (
            "data.training_clips data.batches data.handover data.extra_streams latest=pack_history "
            "frame_values=select_frame_values frame_times=select_frame_times"
        ),
        "data.memory": "medvid.cohort.memory",
        "data.notes": "medvid.cohort.notes",
        "data.parts": "classes_of=find_classes all_classes=list_classes",
        "data.preparation": "medvid.cohort.preparation",
        "data.pseudonyms": "medvid.cohort.pseudonyms",
        "data.readers.containers": "medvid.media.containers",
        "data.readers.cursors": "medvid.media.cursors",
        "data.readers.damage": "medvid.media.damage",
        "data.readers.mp4": "medvid.media.mp4",
        "data.readers.threads": "medvid.media.threads",
        "data.readers.timing": "medvid.media.timing",
        "data.readers.video": "medvid.media.video",
        "data.reuse": "medvid.cohort.reuse",
        "data.sampling": "limited=limit_clips_per_patient",
        "data.splits": (
            "medvid.cohort.splits runs.stored data.parts medvid._released STRADDLING=StoredRun.STRADDLING "
            "UNTESTED=StoredRun.UNTESTED"
        ),
        "data.strata": "medvid.cohort.strata medvid._released",
        "data.training_clips": (
            "data.handover started=start_loader training_loader=build_loader default_workers=choose_worker_count"
        ),
        "errors": "medvid.settings.wording",
        "evaluation.tables": "medvid.evaluation.tables",
        "io.files": "medvid.system.folder",
        "remedies": "medvid.settings.datasets for_layout=suggest_layout",
        "engine.advice": (
            "medvid.training.advice medvid.cohort.identity medvid.prediction.cautions "
            "LEARNT_BEFORE=StoredRun.LEARNT_BEFORE"
        ),
        "engine.asked": "medvid.evaluation.plan Asked=EvaluationPlan ask=plan_evaluation",
        "engine.calibration": "inference.calibration",
        "engine.case_folders": "medvid.prediction.case_folders errors",
        "engine.checkpoint": "io.checkpoint training.checkpoint",
        "engine.choose_cases": "medvid.evaluation.selection",
        "engine.devices": "medvid.system.devices runtime.processes",
        "engine.ensemble": "inference.ensemble",
        "engine.evaluate": "medvid.evaluation.evaluator",
        "engine.folder": "medvid.system.folder",
        "engine.inference": (
            "inference.windows inference.cutting inference.prompted specs OF_CLIPS=PoolingSpec.OF_CLIPS "
            "OF_WEIGHTS=PoolingSpec.OF_WEIGHTS"
        ),
        "engine.kept_rows": "medvid.evaluation.cache KeptRows=RowCache",
        "engine.load": "medvid.prediction.loading medvid._released",
        "engine.matching": "evaluation.matching",
        "engine.open_data": "medvid.cohort.index data.parts medvid._released medvid.cohort.targets",
        "engine.open_videos": "medvid.prediction.videos medvid._released medvid.settings.datasets medvid.cohort.index",
        "engine.pooling": "inference.pooling",
        "engine.predict": "medvid.prediction.writing medvid.prediction.predictor",
        "engine.prepare_videos": "medvid.cohort.preparation medvid.prediction.clips",
        "engine.progress": "runtime.progress",
        "engine.record": (
            "runs.record medvid.cohort.fingerprints medvid.system.environment medvid.system.header io.json "
            "runs.stored medvid._released medvid.training.header runtime.estimate"
        ),
        "engine.results": "inference.results evaluation.scored",
        "engine.resume": "medvid.training.resume medvid._released training.checkpoint Past=ResumeState",
        "engine.scoring": (
            "evaluation.scoring evaluation.alarms inference.answers medvid.evaluation.tables medvid._released"
        ),
        "engine.session": (
            "training.session training.optim medvid.training.optimizer medvid.training.setup medvid.training.start "
            "medvid._released"
        ),
        "engine.sliding": "inference.sliding",
        "engine.strategy": "training.session",
        "engine.train": "medvid.training.trainer training.validate runtime.stopping training.optim training.step",
        "evaluation.cache": "medvid.evaluation.cache",
        "evaluation.evaluator": "medvid.evaluation.evaluator",
        "evaluation.plan": "medvid.evaluation.plan",
        "evaluation.selection": "medvid.evaluation.selection",
        "files": "io.files",
        "hashes": "data.hashes",
        "inference.arrays": "medvid.prediction.arrays",
        "inference.case_folders": "medvid.prediction.case_folders",
        "inference.cautions": "medvid.prediction.cautions",
        "inference.loading": "medvid.prediction.loading",
        "inference.outcome": "medvid.prediction.outcome",
        "inference.pooling": (
            "medvid.prediction.studies pooling_spec=get_pooling_spec as_studies=merge_into_studies "
            "USUAL=DEFAULT_POOLING"
        ),
        "inference.prediction": "medvid.prediction.writing",
        "inference.predictor": "medvid.prediction.predictor",
        "inference.videos": "medvid.prediction.videos",
        "io.colours": "medvid.prediction.colours",
        "metrics.base": "CURVE=Metric.CURVE",
        "model_info": "models.info config.outputs",
        "models": "models.build medvid._released",
        "models.clips": "medvid.prediction.clips",
        "models.download": "medvid.hub.download",
        "models.published": "medvid.hub.published",
        "palette": "medvid.prediction.colours",
        "plain": "io.json",
        "pseudonyms": "medvid.cohort.pseudonyms",
        "published": "medvid.hub.published",
        "runs._released": "medvid._released",
        "runs.folder": "medvid.system.folder",
        "runs.header": "medvid.system.header",
        "runtime.device_choice": "medvid.system.device_choice",
        "runtime.device_scope": "medvid.system.device_scope",
        "runtime.devices": "medvid.system.devices runtime.processes",
        "runtime.environment": "medvid.system.environment runtime.estimate",
        "runtime.isolation": "medvid.system.isolation",
        "runtime.launcher": "medvid.settings.launcher",
        "runtime.nvidia": "medvid.system.nvidia",
        "runtime.processes": "gathered=gather_results waiting_group=create_waiting_group",
        "tables": "io.tables",
        "testing.conformance.dataset": "medvid.testing.conformance.dataset",
        "testing.conformance.loss": "medvid.testing.conformance.loss",
        "testing.conformance.metric": "medvid.testing.conformance.metric",
        "testing.conformance.model": "medvid.testing.conformance.model",
        "testing.conformance.plugin": "medvid.testing.conformance.plugin",
        "testing.conformance.preprocessor": "medvid.testing.conformance.preprocessor",
        "testing.installed": "medvid.testing.installed",
        "testing.parity": "medvid.testing.parity",
        "testing.predictions": "medvid.testing.predictions",
        "testing.pytest_plugin": "medvid.testing.pytest_plugin",
        "testing.samples": "medvid.testing.samples",
        "testing.subject": "medvid.testing.subject",
        "testing.worker": "medvid.testing.worker",
        "training.advice": "medvid.training.advice",
        "training.checkpoint": "begin_with=suggest_weights_option",
        "training.clips": "medvid.training.clips",
        "training.finish": "medvid.training.finish",
        "training.header": "medvid.training.header",
        "training.inputs": "medvid.training.inputs",
        "training.optim": "medvid.training.optimizer",
        "training.pretrained": "medvid.training.pretrained",
        "training.request": "medvid.training.request",
        "training.resume": "medvid.training.resume training.checkpoint",
        "training.session": "medvid.training.start medvid._released",
        "training.setup": "medvid.training.setup",
        "training.step": "step_seed=compute_step_seed",
        "training.trainer": "medvid.training.trainer",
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
        "tables.headers": "split_unit=split_header",
        "tasks.points": "measuring.points",
        "trackers": "report.trackers",
    },
    "medvid_two_stream": {
        "preprocess.compat": "testing.original_crops",
    },
}
"""Package → module → its homes, which are the modules that hold its former names now, and ``old=new`` for each name
that has changed (``old=Class.method`` for a static method). A home that starts with ``medvid`` is in another package.
List a changed name in the row of the module that defines it: rows that have this module as a home inherit it."""

EXPORTS: dict[str, dict[str, str]] = {
    "medvid_core": {
        "medvid": (
            "Clips Prediction Predictor Videos add_device clips create_loss create_metric evaluate list_datasets "
            "list_losses list_metrics open_dataset predict train"
        )
    },
    "medvid_core.cli": {"medvid.cli": "add_options"},
    "medvid_core.config": {
        "medvid.settings": (
            "DEFAULT_DATASET check_words chosen_model=choose_model compose compose_data datasets_for located "
            "parse_overrides read_config_file"
        ),
        "medvid_core.config": "Composed=ResolvedConfig implied=derive_settings",
    },
    "medvid_core.data": {
        "medvid._released": "require_same_data",
        "medvid.cohort": (
            "Cohort Content Folds KEY_FILE MOST_SPELLINGS Memory PATIENT_COLUMNS PreparedCases Remark case_notes "
            "changed=stat_file damaged_masks=find_damaged_masks empty_masks=warn_of_empty_masks fingerprint "
            "fixes_parts groups_of identify index_data index_dataset is_pseudonym key_fingerprint "
            "look_at=scan_contents loose_videos=find_loose_videos need_not_be_learnt=list_optional_classes open_data "
            "other_key patient_notes plan_preparation prepare_index pseudonym read_each=read_in_parallel "
            "streams_at_hand try_splitting video_fingerprint"
        ),
        "medvid.media": "decoder_limits live_stream stream_of",
        "medvid_core.data": "same_scale=is_same_scale",
    },
    "medvid_core.evaluation": {"medvid.evaluation": "UNKNOWN score_validation"},
    "medvid_core.inference": {
        "medvid.prediction": "Predictor predict unlike_in",
        "medvid_core.inference": "as_studies=merge_into_studies",
    },
    "medvid_core.io": {"medvid.prediction": "foreground palette to_hex", "medvid.system": "remove_torn"},
    "medvid_core.models": {"medvid.hub": "find", "medvid.prediction": "plan_clips"},
    "medvid_core.runs": {"medvid.system": "from_main reserved"},
    "medvid_core.runtime": {
        "medvid.system": (
            "accelerator=create_accelerator choose_backends linux_kib=read_linux_kib now "
            "process_peak_mib=measure_process_peak_mib unusable_card"
        ),
        "medvid_core.runtime": "gathered=gather_results waiting_group=create_waiting_group",
    },
    "medvid_core.training": {"medvid.training": "Outset TrainingRequest build_optimizer check_data freeze"},
}
"""Package → the module that holds some of its former exports now → their names, or ``old=new``."""

_OLD = {f"{package}.{old}": homes.split() for package, table in MOVED.items() for old, homes in table.items()}
_OLD_PACKAGES = {name.rsplit(".", up)[0] for name in _OLD for up in range(1, name.count("."))}
"""The folders above old modules. Top-level packages are not among them: one that is not installed must not be found."""


def _homes(old: str) -> list[str]:
    package = old.partition(".")[0]
    return [home if home.startswith("medvid") else f"{package}.{home}" for home in _OLD[old] if "=" not in home]


def _forward_names(module: ModuleType) -> None:
    """Make a module look for the names that it lacks in their new homes."""
    old, own = module.__name__, vars(module).get("__getattr__")
    homes = [old, *_homes(old)]
    renamed = dict(word.split("=") for home in reversed(homes) for word in _OLD.get(home, ()) if "=" in word)

    def find(name: str) -> Any:
        with contextlib.suppress(AttributeError):
            if own:
                return own(name)
        if name == "__all__":  # for `import *`
            names = [*renamed, *(name for home in homes for name in vars(import_module(home)))]
            return sorted({name for name in names if not name.startswith("_")})
        new = renamed.get(name, name)
        # `from package import module` asks here first, and must get the module whether or not it is imported yet
        is_module = "__path__" in vars(module) and PathFinder.find_spec(name, module.__path__)
        for home in () if is_module or name.startswith("__") else homes:
            if new.partition(".")[0] in vars(found := import_module(home)):
                return operator.attrgetter(new)(found)
        raise AttributeError(f"module {old!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find


def forward_exports(package: ModuleType) -> None:
    """Make a package offer its former modules, and those of its exports that have moved or were renamed."""
    exports = {
        word.partition("=")[0]: (home, word.rpartition("=")[2])
        for home, words in EXPORTS.get(package.__name__, {}).items()
        for word in words.split()
    }
    own, names = vars(package).get("__getattr__"), sorted([*vars(package).get("__all__", ()), *exports])

    def find(name: str) -> Any:
        if name in exports:
            home, new = exports[name]
            return getattr(import_module(home), new)
        if (module := f"{package.__name__}.{name}") in _OLD or module in _OLD_PACKAGES:
            return import_module(module)  # a program may rely on our own code to have imported it
        if own is None:
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")
        return own(name)

    vars(package).update(__getattr__=find, **({"__dir__": names.copy, "__all__": names} if exports else {}))


def released_names(**renamed: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that keeps the released names of members, given as ``old="new"``.

    A subclass may override a member under either name, and is then reached under both.
    """

    def link_overrides(subclass: type) -> None:
        for old, new in renamed.items():
            members = next(vars(base) for base in subclass.__mro__ if old in vars(base) or new in vars(base))
            if (old in members) != (new in members):
                setattr(subclass, new if old in members else old, members[old if old in members else new])

    def add_names(cls: _Class) -> _Class:
        for old, new in renamed.items():
            setattr(cls, old, vars(cls)[new])

        def init_subclass(subclass: Any, /, **options: Any) -> None:
            super(cls, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
            link_overrides(subclass)

        cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]
        return cls

    return add_names


class _Forwarding:
    """Wraps the loader of a module or package that still exists, but has lost names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        if module.__name__ in _OLD_PACKAGES:
            forward_exports(module)
        if module.__name__ in _OLD:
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
        spec.loader = _Forwarding(spec.loader)  # type: ignore[assignment]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if len(_OLD.get(old, ())) == 1 and old not in _OLD_PACKAGES:
            sys.modules[old] = import_module(_homes(old)[0])
            return
        if old in _OLD_PACKAGES:
            forward_exports(module)
        if old in _OLD:
            _forward_names(module)


_FINDER = _Finder()


def install() -> None:
    """Make the old paths importable."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
