"""What a plugin declares: frozen, torch-free descriptions of models, data sets, losses, metrics and preprocessors.

A spec names its heavy parts as ``"module:attribute"`` strings, imported only when used, so that listing
plugins never imports torch. Optional fields always have defaults: a plugin written for an older core keeps loading.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from medvid_core.errors import ConfigError, PluginError, did_you_mean
from medvid_core.io.json import restored

__all__ = [
    "NO_SETTINGS",
    "PLUGIN_API",
    "RANDOM",
    "BaselineSpec",
    "Candidate",
    "Card",
    "ClipSpec",
    "CommandSpec",
    "DatasetSpec",
    "LossSpec",
    "MetricSpec",
    "ModelSpec",
    "NoSettings",
    "OutputSpec",
    "PoolingSpec",
    "PreprocessorSpec",
    "ReaderSpec",
    "Settings",
    "Spec",
    "TaskSpec",
    "TrackerSpec",
    "Weights",
    "WriterSpec",
    "check_tasks",
    "load_module",
    "resolve",
]

PLUGIN_API = (2, 4)
"""The version (major, minor) of this core's plugin API; CHANGELOG.md says what changed in each."""

RANDOM = "random"
"""The name of initial weights that are drawn at random: for ``--weights``, and in records and headers."""

Settings = Mapping[str, Any]
"""Dotted configuration keys and their values, e.g. ``{"optimizer.lr": 1e-4}``."""


def load_module(reference: str) -> ModuleType:
    """Import the module that a plugin names, by itself or as ``"package.module:attribute"``.

    Raises:
        PluginError: it cannot be imported, for whatever reason.
    """
    try:
        return importlib.import_module(reference.partition(":")[0])
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise PluginError(f"Cannot import {reference!r}: {type(error).__name__}: {error}.") from error


def resolve(reference: str) -> Any:
    """Import what ``"package.module:attribute"`` names.

    Raises:
        PluginError: if the text is not a reference, the module cannot be imported for whatever reason, or the
            attribute does not exist.
    """
    module_name, separator, attribute = reference.partition(":")
    if not separator or not module_name or not attribute:
        raise PluginError(f"{reference!r} is not a reference of the form 'package.module:attribute'.")
    module = load_module(reference)
    try:
        return getattr(module, attribute)
    except AttributeError as error:
        meant = did_you_mean(attribute, dir(module))
        raise PluginError(f"Module {module_name!r} has no attribute {attribute!r}.{meant}") from error


@dataclass(frozen=True, kw_only=True)
class OutputSpec:
    """One thing a model predicts.

    The output tensor is keyed by ``name`` and shaped by task: segmentation [B,T,K,H,W], classification and multilabel
    [B,K], frame_classification [B,T,K], regression [B,D], ordinal [B,K-1], anomaly [B,T], points [B,T,K,H,W]. K and D
    are ``len(classes)``. For a regression, the classes name the predicted numbers; for an ordinal task, the grades in
    rising order, and output k is the logit of "above grade k". A segmentation with one class is binary (sigmoid); with
    more, class 0 is the background. An anomaly output is a score, larger for more abnormal frames; its one class names
    what is looked for. For points, the network returns a heatmap of logits for each, or x and y [B,T,K,2] as fractions
    of the clip's width and height, from its top left corner.

    Attributes:
        name: key of the output, and of its target in a batch; the target of a segmentation is always ``mask``.
        task: the name of a task that a plugin offers (`TaskSpec`).
        classes: names of the K classes or D numbers.
        center: for numbers, their means over the training cases. A network returns values x of the order of 1; core
            converts them to ``center + scale * x``.
        scale: for numbers, their standard deviations over the training cases.
    """

    name: str
    task: str
    classes: tuple[str, ...]
    center: tuple[float, ...] = ()
    scale: tuple[float, ...] = ()

    @property
    def mask_classes(self) -> tuple[str, ...]:
        """For a segmentation, the names of all mask values; a single class gets the background beside it."""
        return self.classes if len(self.classes) > 1 else ("background", *self.classes)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> OutputSpec:
        """Read an output back from plain data, as records and model files hold it. Raises TypeError for other data."""
        return restored(OutputSpec, data)


@dataclass(frozen=True, kw_only=True)
class ClipSpec:
    """What a model takes in.

    Attributes:
        frames: clip length T the model was designed for.
        size: height and width in pixels the model was designed for.
        multiple: height and width must be multiples of this.
        fixed_frames: whether the network, once built, only takes clips of the configured length (``clip.frames``).
        fixed_size: whether it only takes clips of the configured height and width (``clip.size``).
        channels: 3 (RGB) or 1 (grey).
        mean: per-channel mean subtracted from images scaled to [0, 1].
        std: per-channel standard deviation the difference is divided by.
        streams: sample streams the model reads.
    """

    frames: int = 5
    size: tuple[int, int] = (256, 256)
    multiple: int = 1
    fixed_frames: bool = False
    fixed_size: bool = False
    channels: int = 3
    mean: tuple[float, ...] = (0.485, 0.456, 0.406)
    std: tuple[float, ...] = (0.229, 0.224, 0.225)
    streams: tuple[str, ...] = ("video",)


@dataclass(frozen=True, kw_only=True)
class Weights:
    """Published weights that ``--weights NAME`` fetches, and that ``--weights FILE`` recognises.

    Attributes:
        name: what the user types.
        source: the model's importer that reads them.
        file: their name in the folder of downloads.
        url: where they can be downloaded; a ``.zip`` that holds ``file`` is unpacked. Empty if they have a
            ``repository``, or if users must fetch them.
        page: where users find them and their terms.
        megabytes: size of the download; 0 if unknown.
        sha256: checksum of the file; empty if unknown.
        terms: the licence in one line. If the authors state several, the strictest.
        restricted: whether the terms restrict use, for example to research.
        trained_on: what the network has seen.
        datasets: names of the data sets among that; a result on them comes with a warning.
        keys: what tells such a file from others: regular expressions that each match a whole key, with the first
            dimensions of its tensor; None for a key that must be absent. Empty: such files are not recognised.
        settings: settings that go with the weights, by dotted key; only the user overrides them.
        repository: their model repository on the Hugging Face Hub, such as ``timm/resnet18.a1_in1k``.
        revision: the commit of that repository; empty: its main branch, which may change.
        repository_file: their path in that repository.
    """

    name: str
    source: str
    file: str
    url: str = ""
    page: str = ""
    megabytes: int = 0
    sha256: str = ""
    terms: str = ""
    restricted: bool = False
    trained_on: str = ""
    datasets: tuple[str, ...] = ()
    keys: Mapping[str, tuple[int, ...] | None] = field(default_factory=dict)
    settings: Settings = field(default_factory=dict)
    repository: str = ""
    revision: str = ""
    repository_file: str = "model.safetensors"

    @property
    def address(self) -> str:
        """The URL of the download; empty if there is only a web page."""
        if not self.repository:
            return self.url
        return f"https://huggingface.co/{self.repository}/resolve/{self.revision or 'main'}/{self.repository_file}"

    @property
    def download(self) -> str:
        """What the name alone gets a user, in a few words for catalogues."""
        if not self.address:
            return "none: a web page, get the file by hand" if "://" in self.page else "none: bring your own file"
        size = f" of {self.megabytes:,} MB" if self.megabytes else ""
        return f"file{size}, {'verified by checksum' if self.sha256 else 'unverified (no checksum)'}"


@dataclass(frozen=True, kw_only=True)
class Card:
    """Where a component comes from, and on what terms; all of it is optional.

    Attributes:
        summary: one line, shown by ``medvid-run plugins list``.
        paper: what to cite.
        upstream: the original code.
        code_license: SPDX name of the licence of this code, such as ``Apache-2.0``.
        weights_license: terms of published weights.
        data_license: terms of the data.
        reproduced: which published results were reproduced.
        weights: a model's published weights.
    """

    summary: str = ""
    paper: str = ""
    upstream: str = ""
    code_license: str = ""
    weights_license: str = ""
    data_license: str = ""
    reproduced: str = ""
    weights: tuple[Weights, ...] = ()


@dataclass
class NoSettings:
    """The configuration of a component without settings."""


NO_SETTINGS = f"{__name__}:NoSettings"
"""The ``config`` of a component that names none."""


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A network that ``preset=auto`` may choose, and how it is trained.

    Costs are seconds of one CPU core per million input pixels (frames · height · width). They are declared, not
    measured at run time, so that the same inputs give the same plan.

    Attributes:
        summary: what it is, in a few words; the plan prints it.
        settings: the network and its recipe, by dotted key. The plan leaves these keys alone.
        weights: the name, in the model's card, of the weights it starts from; empty: random weights.
        tasks: the tasks it is meant for; empty: all of the model's.
        sides: sides of the square frames it works at, in pixels, rising.
        frames: the longest clip worth giving it.
        cost: of a training step, forward and backward; without ``encoder_cost``.
        encoder_cost: of a frozen encoder whose features are cached, paid once for each frame; 0 if there is none.
            Such a network is trained without augmentation, on the same clips in every epoch.
        least_steps: it is passed over if the time budget pays for fewer optimiser steps.
        least_patients: it is passed over if there are fewer training patients.
    """

    summary: str
    settings: Settings = field(default_factory=dict)
    weights: str = ""
    tasks: tuple[str, ...] = ()
    sides: tuple[int, ...] = (128, 160, 192, 224, 256)
    frames: int = 8
    cost: float = 5.0
    encoder_cost: float = 0.0
    least_steps: int = 500
    least_patients: int = 0


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """An architecture. A name, its tasks, ``build`` and a card with a summary are enough.

    Attributes:
        name: what the user types, e.g. ``vivim``.
        tasks: the tasks it can be built for.
        build: ``(config, outputs: tuple[OutputSpec, ...]) -> nn.Module``. A function that also takes an argument
            ``clip`` is given the `ClipSpec` with the configured length and size. The module maps a batch (dict) to a
            dict of output tensors keyed by ``OutputSpec.name``. If its anomaly score is an error that training
            minimises on normal videos, it must set ``scores_error = True``. It may have ``after_step(step: int)``,
            called after each optimiser step; any part of it may have a method ``place``, see
            `medvid.system.devices.Placeable`. With a method ``cached_clips`` it gets cached features,
            see `medvid_core.data.loader.ClipPlan.of`.
        config: torch-free dataclass, every field with a default.
        presets: named partial settings. ``tiny`` (tests), ``small`` (the default without ``--data``) and ``full`` can
            always be requested; those that are left out set nothing.
        candidates: the networks that ``preset=auto`` chooses from, best first; the last should need no download and
            suit any CPU. Without any, ``full`` is the default with ``--data``.
        clip: the input the model is made for.
        streams: ``(config) -> tuple[str, ...]``, for models whose configuration decides which sample streams they read;
            empty: ``clip.streams``.
        framing: ``(config) -> Framing``, for models that crop and resize frames in their own way; see
            `medvid_core.data.loader.Framing`.
        implies: ``(settings) -> settings``: defaults that follow from other settings, such as the clip size of the
            chosen encoder. The key ``weights`` says whether the run starts from any, ``source`` names their importer,
            ``preset`` is empty unless the user named one, and ``command`` is ``train`` for a single new run that no
            file configures. Imports no torch.
        recipe: default training settings, by dotted key.
        embedded: settings that apply only to the data set that the recipe names; they override recipe and preset.
        importers: source name to ``(state: dict[str, Tensor], model) -> ImportReport``. One named ``encoder`` must
            also take the encoder from the model files of its own plugin.
        recognises: ``(given: Path) -> Weights | None``, for weights that the card does not list: the entry that a name
            or a file given with ``--weights`` stands for. It downloads nothing.
        inherits_clips: if the card lists weights, whether a model file given with ``--weights`` brings its ``clip``
            settings as well as its network. False for a network that works on clips of any shape.
        needs_weights: whether it is of no use without published weights; ``board`` then trains it only if it is named.
        upstream_config: ``(mapping of upstream constructor arguments) -> config``.
        trainable: named selections of parameters to train, as prefixes or glob patterns of their names; the rest is
            frozen.
        shard_units: class names of the repeated blocks, the units of ``train.shard`` and ``train.checkpointing``.
        unused_parameters: glob patterns of parameters that receive no gradient.
        streaming: whether the module has ``initial_state(batch)`` and ``step(frames, state) -> outputs, state``.
        prompts: the module that lets users point at things in a video (points, boxes, masks), see
            `medvid_core.inference.prompted.Pointing`; empty: it takes no prompts.
    """

    name: str
    tasks: tuple[str, ...]
    build: str
    config: str = NO_SETTINGS
    presets: Mapping[str, Settings] = field(default_factory=dict)
    candidates: tuple[Candidate, ...] = ()
    clip: ClipSpec = ClipSpec()
    streams: str = ""
    framing: str = ""
    implies: str = ""
    recipe: Settings = field(default_factory=dict)
    embedded: Settings = field(default_factory=dict)
    importers: Mapping[str, str] = field(default_factory=dict)
    recognises: str = ""
    inherits_clips: bool = True
    upstream_config: str = ""
    trainable: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    shard_units: tuple[str, ...] = ()
    unused_parameters: tuple[str, ...] = ()
    streaming: bool = False
    prompts: str = ""
    card: Card = Card()
    needs_weights: bool = False


@dataclass(frozen=True, kw_only=True)
class DatasetSpec:
    """A way to read a folder (or to generate data).

    Attributes:
        can_read: ``(root: Path) -> bool``, looking at file names only. Empty for data sets without a folder.
        generic: whether the layout is so general that it gives way to any other that fits.
        hint: ``(root: Path) -> str``: advice for a folder that no data set can read but that nearly has this layout;
            empty text for any other.
        index: ``(root: Path | None, config) -> Index``; opens as few files as it can.
        unlabelled: the same for prediction: lists every video, annotated or not, without looking at annotations. Empty
            if ``index`` already lists videos without annotation.
        loose: ``(path: Path) -> Index``, for prediction if no data set knows the layout: the videos at a path. The pair
            of its ``cases`` and ``skipped`` will do, too. If several data sets offer this, the first is used.
        config: torch-free dataclass, every field with a default.
        defaults: settings this data set suggests, by dotted key.
        urls: whether ``root`` may also be a URL, as text. A URL is read by the first such data set with ``can_read``.
        origin: ``(root) -> DatasetSpec``, for copies of other data: the name, tasks and defaults of the original.
        sidecars: whether the layout is only annotation files among loose videos. Unless a setting asks for the data
            set, prediction then finds the videos that it would find without these files, if there are any.
    """

    name: str
    tasks: tuple[str, ...]
    index: str
    config: str = NO_SETTINGS
    can_read: str = ""
    generic: bool = False
    hint: str = ""
    unlabelled: str = ""
    loose: str = ""
    defaults: Settings = field(default_factory=dict)
    urls: bool = False
    origin: str = ""
    sidecars: bool = False
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class LossSpec:
    """A loss.

    Attributes:
        build: ``(config, outputs) -> medvid_core.losses.Loss``.
        config: torch-free dataclass, every field with a default.
        streams: streams it reads besides the annotation and the model's own streams, such as a covariate.
        unlabelled: whether it also learns from videos without annotation, which are then drawn like all others.
    """

    name: str
    tasks: tuple[str, ...]
    build: str
    config: str = NO_SETTINGS
    streams: tuple[str, ...] = ()
    unlabelled: bool = False
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class MetricSpec:
    """A metric. ``build``: ``(outputs) -> medvid_core.metrics.Metric | CaseMetric``, which gets the name given here."""

    name: str
    tasks: tuple[str, ...]
    build: str
    higher_is_better: bool = True
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class PreprocessorSpec:
    """Derives streams from others, e.g. optical flow from video: separately for each clip, or once per video.

    A preprocessor with ``run`` works whenever a model needs what it provides; one with ``prepare`` is chosen by name
    (``preprocess=NAME``, or the model's recipe).

    Attributes:
        run: ``(sample: dict, config) -> dict`` with the provided streams added.
        prepare: ``(full_name: str, config, streams) -> Preparation`` (`medvid.cohort.preparation`): works on
            whole videos, before anything else. ``streams`` names the streams that the model reads.
        trial: settings with which ``prepare`` needs nothing but the video, for the conformance suite.
    """

    name: str
    requires: tuple[str, ...]
    provides: tuple[str, ...]
    config: str = NO_SETTINGS
    run: str = ""
    prepare: str = ""
    trial: Settings = field(default_factory=dict)
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class TaskSpec:
    """A kind of prediction. ``task``: a subclass of `medvid_core.tasks.Task`, built without arguments."""

    name: str
    task: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class CommandSpec:
    """A command of ``medvid-run``.

    Attributes:
        name: what the user types. Two words, as in ``data collect``, add an action to another plugin's command.
        module: the module behind it, imported when the command is called: ``add_arguments(parser)`` declares its
            arguments, ``run(arguments)`` carries it out, and its docstring is shown above its help. Errors that the
            user can fix are raised as `medvid_core.errors.MedvidError`.
    """

    name: str
    module: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class ReaderSpec:
    """A file format that holds a whole clip.

    Attributes:
        name: what `medvid_core.data.cases.Source` calls it.
        suffixes: file name endings, in lower case, each with its dot.
        module: what reads them, see `medvid_core.data.readers.formats.Format`; imported with the first such file.
        recognises: ``(path: Path) -> bool``: recognises such a file by its content, whatever its name. Empty for
            formats recognised by file name alone.
        located: whether files say where in the patient their pixels lie, so that masks are oriented like their clip.
        notes: ``(cases: Sequence[Case], black_out: bool) -> list[str]``: what a user should know about the files of
            this format among the cases, given ``clip.black_out``. Shown as a command starts.
    """

    name: str
    suffixes: tuple[str, ...]
    module: str
    recognises: str = ""
    located: bool = False
    notes: str = ""
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class WriterSpec:
    """A format in which ``predict --format`` writes predictions, besides masks and tables.

    Attributes:
        name: what the user types.
        build: ``(request: Request) -> Writer``, see `medvid_core.inference.results`. Every process calls it before
            anything is computed; it raises a `MedvidError` for a model or a video that the format cannot hold.
    """

    name: str
    build: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class TrackerSpec:
    """An experiment tracker, for runs whose ``train.trackers`` names it.

    Attributes:
        name: what the user types.
        build: ``(config: RunConfig) -> object`` whose methods are observer hooks. Raises `ConfigError` if something it
            needs is not installed.
    """

    name: str
    build: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class BaselineSpec:
    """A trivial baseline, scored beside every trained model.

    Attributes:
        name: what tables and report call it.
        build: ``(training: Sequence[Case], scored: Sequence[Case], outputs, clip: ClipConfig) -> nn.Module | None``: a
            network, or a `medvid_core.inference.windows.Answers`; None if it does not apply to these cases.
    """

    name: str
    build: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class PoolingSpec:
    """A way to make one answer of the videos of a study (``study.pool=NAME``).

    Attributes:
        name: what the user types.
        predict: ``(model, outputs, study: Case, windows) -> dict[str, Tensor]``: each output's answer [K] and, under
            ``NAME:clips`` and ``NAME:weights``, the answers and weights [N,K] of the study's `Case.clips`, NaN for
            those that cannot be read. Its settings are in the model's `ModelInfo.pooling`.
        fit: ``(session) -> str``, called by every process once the network is trained; the model keeps the text as
            ``fitted``. Until then, validation takes the mean. Empty if there is nothing to fit.
    """

    OF_CLIPS, OF_WEIGHTS = ":clips", ":weights"
    """After an output's name: the answers and weights of a study's videos."""

    name: str
    predict: str
    fit: str = ""
    card: Card = Card()


Spec = (
    ModelSpec
    | DatasetSpec
    | LossSpec
    | MetricSpec
    | PreprocessorSpec
    | TaskSpec
    | CommandSpec
    | ReaderSpec
    | WriterSpec
    | TrackerSpec
    | BaselineSpec
    | PoolingSpec
)


def check_tasks(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec]) -> None:
    """Refuse outputs of a task that the model, loss or metric is not made for.

    Raises:
        ConfigError: naming the component and the first such output.
    """
    kind = {ModelSpec: "model", LossSpec: "loss", MetricSpec: "metric"}[type(spec)]
    for output in outputs:
        if output.task not in spec.tasks:
            raise ConfigError(
                f"{kind.capitalize()} {spec.name!r} does {', '.join(spec.tasks)}, but the data ask for {output.task} "
                f"(output {output.name!r}). Choose another {kind} or data set."
            )
