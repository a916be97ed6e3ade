"""What a plugin offers. Each of its hooks returns specs, which are frozen descriptions of its components.

- A model is a `ModelSpec`. Its input is described by a `ClipSpec`, and each thing that it predicts by an `OutputSpec`.
- A data set, a loss and a metric are a `DatasetSpec`, a `LossSpec` and a `MetricSpec`. Any of them works with any model
  that shares a task with it, such as ``segmentation``.
- A `Card` says where a component comes from. The remaining specs are for rarer additions, such as commands.

A *case* is one video with its annotation, and a *clip* is a few frames cut from it. A *stream* is one named input in a
batch, such as ``video`` or optical flow; *streaming* is unrelated, and means running on live video. A *run* is one
training. Its *settings* have dotted keys, as in ``optimizer.lr=1e-4``.

A run's settings come from several sources. A model's *recipe* holds its default training settings, and a *preset* is a
named variation of it. The *plan* (``preset=auto``) chooses a `Candidate` network and further settings from the data
and the time budget. A *method* (`PublishedMethod`) reproduces the setup of a paper.

A spec names code by a *reference*, the text ``"module:attribute"``, which is imported only when it is used. Listing
plugins therefore never imports torch. Below, a field that is described by a signature, such as
``(config) -> nn.Module``, holds a reference to such a function. An empty reference means that there is none.

Fields that were added later have defaults, so that a plugin written for an older release keeps loading.
"""

import annotationlib
import importlib
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from medvid_core.errors import ConfigError, PluginError, did_you_mean
from medvid_core.installer import TORCH_FOR_MONAI, pip_command
from medvid_core.io.json import restore_dataclass

PLUGIN_API = (2, 11)
"""The version (major, minor) of this core's plugin API; CHANGELOG.md says what each adds."""

RANDOM = "random"
"""The name that stands for random initial weights, in ``--weights`` and in a run's record."""

Settings = Mapping[str, Any]
"""Settings by their dotted keys, such as ``{"optimizer.lr": 1e-4}``."""


@dataclass(frozen=True, kw_only=True)
class OutputSpec:
    """One thing that a model predicts. The data set defines it, and model, loss and metric are built for it.

    The network returns a tensor under the output's ``name``. Its shape depends on the task; B counts clips, T frames,
    and K is ``len(classes)``:

    | task | tensor |
    | --- | --- |
    | ``segmentation`` | logits [B,T,K,H,W]. One class is binary (sigmoid); of several, class 0 is the background. |
    | ``classification``, ``multilabel`` | logits [B,K] |
    | ``frame_classification`` | logits [B,T,K] |
    | ``instants`` | logits [B,T,K] that an event falls on this very frame. Class 0 is the background. |
    | ``regression`` | numbers [B,K], which the classes name |
    | ``ordinal`` | logits [B,K-1]. The classes are grades in rising order, and logit k means "above grade k". |
    | ``anomaly`` | scores [B,T], larger for more abnormal frames. The one class names what is looked for. |
    | ``points`` | heatmaps of logits [B,T,K,H,W], or x and y [B,T,K,2] as fractions of the clip, from its top left |

    Attributes:
        name: the key of the output, and of its target in a batch. The target of a segmentation is always ``mask``.
        task: the name of a task that a plugin offers; see `TaskSpec`.
        classes: the names of the classes, numbers, grades or points.
        center: for numbers, their means over the training cases. A network returns values x of the order of 1, and
            medvid converts them to ``center + scale * x``.
        scale: for numbers, their standard deviations over the training cases.
        lesions: for masks, the classes that a trained model follows and lists as lesions; see ``train.lesions``.
    """

    name: str
    task: str
    classes: tuple[str, ...]
    center: tuple[float, ...] = ()
    scale: tuple[float, ...] = ()
    lesions: tuple[str, ...] = ()

    @property
    def mask_classes(self) -> tuple[str, ...]:
        """For a segmentation, the names of all mask values; a single class gets the background beside it."""
        return self.classes if len(self.classes) > 1 else ("background", *self.classes)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as plain data. An empty ``lesions`` is omitted, since stored hashes cover the keys."""
        fields = dict(vars(self))
        if not self.lesions:
            del fields["lesions"]
        return fields

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> OutputSpec:
        """Read an output back from plain data, as records and model files hold it. Raises TypeError for other data."""
        return restore_dataclass(OutputSpec, data)


@dataclass(frozen=True, kw_only=True)
class ClipSpec:
    """The input of a model. A clip is a short sequence of frames that is cut from a video.

    Attributes:
        frames: the clip length T that the model was designed for. It is the default of the setting ``clip.frames``.
        size: the height and width in pixels that it was designed for. They are the default of ``clip.size``.
        multiple: height and width must be multiples of this.
        fixed_frames: whether the network, once built, takes only clips of the configured length.
        fixed_size: whether it takes only clips of the configured height and width.
        channels: 3 for RGB, or 1 for grey.
        mean: the mean of each channel, which is subtracted after the pixels are scaled to [0, 1].
        std: the standard deviation of each channel, by which they are then divided.
        streams: the inputs that the model reads from a batch: ``video``, and perhaps others, such as optical flow.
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
    """Published weights that ``--weights NAME`` downloads, and that ``--weights FILE`` recognises.

    Attributes:
        name: what the user types.
        source: the key of the function in `ModelSpec.importers` that reads them.
        file: their file name in the folder of downloads.
        url: where they can be downloaded; a ``.zip`` that holds ``file`` is unpacked. Leave it empty if they have a
            ``repository``, or if users must fetch them by hand.
        page: the web page on which users find them and their terms.
        megabytes: the size of the download; 0 if unknown.
        sha256: the checksum of the file, or its first digits if only these are published; empty if unknown.
        terms: the licence in one line. If the authors state several, give the strictest.
        restricted: whether the terms restrict use, for example to research.
        trained_on: the data on which they were trained, in words.
        datasets: the names of medvid's data sets among those data. A result on one of these comes with a warning.
        keys: how to recognise such a file, as regular expression → leading dimensions of a tensor's shape. For example,
            ``{"head.weight": (512,), "decoder.*": None}`` requires a tensor ``head.weight`` of shape [512,…], and none
            whose name begins with ``decoder``. An expression must match a whole name. If empty, no file is recognised.
        settings: the settings that these weights need. Only the user's own settings override them.
        repository: their model repository on the Hugging Face Hub, such as ``timm/resnet18.a1_in1k``.
        revision: the commit of that repository. If it is empty, the main branch is used, which may change.
        repository_file: their path in that repository.
        aliases: further names that ``--weights`` takes for them.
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
    aliases: tuple[str, ...] = ()

    @property
    def address(self) -> str:
        """The URL of the download; empty if there is only a web page."""
        if not self.repository:
            return self.url
        return f"https://huggingface.co/{self.repository}/resolve/{self.revision or 'main'}/{self.repository_file}"

    @property
    def download(self) -> str:
        """What ``--weights NAME`` downloads, in a few words for the lists of weights."""
        if not self.address:
            has_web_page = "://" in self.page
            return "none: a web page, get the file by hand" if has_web_page else "none: bring your own file"
        size = f" of {self.megabytes:,} MB" if self.megabytes else ""
        return f"file{size}, {'verified by checksum' if self.sha256 else 'unverified (no checksum)'}"


@dataclass(frozen=True, kw_only=True)
class Card:
    """Where a component comes from, and on what terms; all of it is optional.

    Attributes:
        summary: one line, shown by ``medvid-run plugins list``.
        paper: the publication to cite.
        upstream: where the original code is.
        code_license: the SPDX name of the licence of this code, such as ``Apache-2.0``.
        weights_license: the terms of its published weights.
        data_license: the terms of its data.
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
"""The default ``config`` of a spec."""


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """One configuration of a model, with its cost, that the automatic plan (``preset=auto``) may choose.

    Costs are seconds of one CPU core per million input pixels (frames · height · width). They are a first guess,
    which the plan corrects by timing the network on the user's machine.

    A candidate trains on frames of one of three kinds:

    1. whole frames, resized to one of ``sides``;
    2. whole frames, at whichever size keeps the detail of the masks, if ``sides`` is empty;
    3. patches of the frames, if ``patches`` is given. ``sides`` then has no effect.

    The plan prefers the first kind. It takes the others only for masks so fine that resizing would lose their detail.

    Attributes:
        summary: what it is, in a few words. The plan prints it.
        settings: the settings of the network and its training. The plan leaves these keys alone.
        if_still: further settings that apply if the masks hardly move from frame to frame.
        weights: the name of its initial weights in the model's card; empty for random weights.

        sides: the side lengths, in pixels and in rising order, of the square frames that it can work on.
        patches: the side lengths, in rising order, of the patches that it can train on.
        allows_patches: whether it may learn small structures from patches of its frames, as a convolutional one can.
        output_stride: the side length of its frames divided by that of its masks, before the masks are enlarged.
        frames: the longest clip that is worth giving it.
        span_s: the duration of a clip in seconds, for videos that have one label, or masks throughout. With 0, the plan
            chooses it. With infinity, a clip spans a whole video, and the candidate is chosen if and only if the videos
            are long.

        cost: the cost of a training step, forward and backward, without ``encoder_cost``.
        encoder_cost: the cost of a frozen encoder whose features are cached, paid once for each frame; 0 if there is
            none. Such a network is trained on the same clips in every epoch, at most with ``augment.variants``.
        memory: the gigabytes of activations that a training step keeps for its backward pass, per million pixels.

        tasks: the tasks that it is meant for; empty for all of the model's tasks.
        least_steps: the number of optimiser steps that it needs. If the time budget allows fewer, the plan prefers
            other candidates.
        least_patients: the minimum number of training patients for which it is chosen.
        is_fallback: whether it loses a tie. Among candidates with the same weights, the plan keeps those that
            contradict the user's ``model.…`` settings least; a fallback is kept only if no other does as well.

        inspect: a reference to a function that chooses further settings of this network, in one of two forms.
            ``(outline) -> choices`` gets the planner's ``Outline`` and must be quick.
            ``(training cases, settings) -> Choice`` is called only for the chosen candidate, and may read the videos.
            The command ``preprocess`` calls the first candidate's function, and passes ``only_measures=True`` if the
            function has that parameter.
        refine: a reference to ``(candidate, draft, outputs) -> Candidate``, for a network whose costs are known only
            once it is built. ``draft`` holds the run's settings before the plan is applied.
    """

    # The network
    summary: str
    settings: Settings = field(default_factory=dict)
    if_still: Settings = field(default_factory=dict)
    weights: str = ""

    # The size and length of its clips
    sides: tuple[int, ...] = (128, 160, 192, 224, 256)
    patches: tuple[int, ...] = ()
    allows_patches: bool = False
    output_stride: int = 1
    frames: int = 8
    span_s: float = 0.0

    # Time and memory
    cost: float = 5.0
    encoder_cost: float = 0.0
    memory: float = 1.0

    # When the plan may choose it
    tasks: tuple[str, ...] = ()
    least_steps: int = 500
    least_patients: int = 0
    is_fallback: bool = False

    # Functions that the plan calls
    inspect: str = ""
    refine: str = ""


@dataclass(frozen=True, kw_only=True)
class PublishedMethod:
    """How a paper trains its network. ``train.method=NAME`` follows it, and lists every difference from it.

    Attributes:
        name: what the user types.
        source: where it is described, in a few words, such as ``the U-Net paper``.
        settings: its network, inputs, preprocessing, sampling, loss, optimiser, schedule and metrics. A setting that
            is left out has medvid's own default, whatever the model's recipe says.
        network: the initial weights and the cost of the paper's network. The paper's schedule is kept if the time
            budget allows both a quarter of the paper's epochs and the ``least_steps`` of this candidate.
        short: the variant for smaller time budgets, with smaller frames and the further settings that they need.
        parts: setting → further weights to download for it, such as the network for ``preprocess.flow``.
        substitutes: setting → the value to suggest if its download fails. The key ``weights`` names other initial
            weights; without that key, random weights are suggested.
        departures: the differences from the paper that no setting can remove, in a sentence each. The sentences of a
            tuple always apply. In a mapping, a sentence applies only to runs with the given settings, as in
            ``{"the boundary loss lacks a term": {"loss.edge": "paper", "loss.regressor": None}}``. There, None means
            that the user has not supplied a file that the paper uses.
    """

    name: str
    source: str
    settings: Settings
    network: Candidate
    short: Candidate
    parts: Mapping[str, Weights] = field(default_factory=dict)
    substitutes: Settings = field(default_factory=dict)
    departures: tuple[str, ...] | Mapping[str, Settings] = ()


@dataclass(frozen=True)
class Row:
    """A row of a comparison: its name, the settings that it changes, and its model if that is not the table's."""

    name: str
    settings: Settings = field(default_factory=dict)
    model: str = ""


@dataclass(frozen=True, kw_only=True)
class Table:
    """A comparison that ``compare --table NAME`` makes.

    Attributes:
        summary: what it shows, in one line.
        rows: the variants to compare. The first is the reference for the others.
        settings: the settings of all rows. Model-specific ones, such as ``train.method``, apply only to rows of the
            model that defines the table.
        costs_only: whether nothing is trained or scored: the table gives the memory and the time for one clip.
    """

    summary: str
    rows: tuple[Row, ...]
    settings: Settings = field(default_factory=dict)
    costs_only: bool = False


@dataclass(frozen=True, kw_only=True)
class Head:
    """An auxiliary head of a network, which only some losses train.

    Attributes:
        name: its name in messages, such as ``edge branch``.
        output: its key among the network's outputs, or a glob pattern.
        trained_by: each way to train it, as settings with the key ``loss``. Error messages suggest the first.
        without: the settings that remove the head; empty if the network always has it.
    """

    name: str
    output: str
    trained_by: tuple[Settings, ...]
    without: Settings = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """An architecture. Only ``name``, ``tasks`` and ``build`` are required; add a card with a summary.

    The network is an ``nn.Module`` that maps a `Batch` to a dict with a tensor for each `OutputSpec`. It may also have:

    - methods ``before_step(step: int, steps: int)`` and ``after_step(step: int)``, which get the number of optimiser
      steps that are finished, and of those in the whole run. They may change which parameters require a gradient;
    - a method ``cached_clips``, to get cached features instead of frames (`medvid_core.data.loader.ClipPlan.adapt_to`);
    - a method ``training_clips(plan)``, which returns another `ClipPlan` for training alone, or None;
    - a layer ``temporal_stage``, such as a ``TemporalStage``. Videos are then segmented frame by frame, by
      its method ``follow_video(frames, segment, output)``, which corrects the network's logits;
    - a method ``revise_answers(values) -> values``, if it streams. After the last ``step`` of a recorded video, it gets
      the predictions [T,…] for all frames, and whatever else the steps have returned as ``OUTPUT:NAME``;
    - layers with a method ``place``, to choose their kernels for a device (`medvid.system.devices.Placeable`);
    - ``scores_error = True``, which it must set if its anomaly score is an error that training minimises on normal
      videos;
    - ``remembers_patients = True``, if its weights hold features of single patients. The command ``push`` then asks
      before it uploads them.

    Training sees random clips of each video. To score a video, medvid runs the network over windows that cover it, and
    averages their probabilities.

    Attributes:
        name: what the user types after ``--model``.
        tasks: the tasks that it can be built for.
        build: ``(config, outputs: tuple[OutputSpec, ...]) -> nn.Module``. If the function also takes an argument
            ``clip``, it gets the `ClipSpec` with the configured length and size.

        config: a reference to the dataclass of its settings, ``model.…``. Every field needs a default, and the module
            must not import torch.
        presets: named groups of settings that override the recipe. ``tiny`` (for tests), ``small`` (the default without
            ``--data``) and ``full`` can always be requested; one that is left out changes nothing.
        candidates: the networks that ``preset=auto`` chooses from, the best first. The last should need no download and
            suit any CPU. If there are none, the plan trains the network of the preset ``full``.

        clip: the input that the model is made for.
        streams: ``(config) -> tuple[str, ...]``, for a model whose settings decide which streams it reads. Without it,
            ``clip.streams`` is used.
        channels: ``(config) -> int``, for a model whose settings decide between grey (1) and RGB (3) frames.
        framing: ``(config) -> Framing``, for a model that crops and resizes frames in its own way; see
            `medvid_core.data.loader.Framing`.

        implies: ``(settings) -> settings`` returns defaults that follow from other settings, such as the clip size of
            the chosen encoder. It must not import torch. Besides the settings, its argument has four keys:
            ``weights``, whether the run starts from pretrained weights; ``source``, the name of their importer;
            ``preset``, empty unless the user named one; and ``command``, which is ``train`` for a single new run
            without a config file.
        recipe: its default settings for training, such as the loss and the learning rate. The key ``dataset`` names the
            data set that is used without ``--data``. Without ``loss`` and ``metrics``, the task's usual ones are used.
        embedded: settings that apply only on the data set that the recipe names. They override recipe and preset.

        importers: for each kind of published weights, ``(state: dict[str, Tensor], model) -> ImportReport``, which
            loads them. An importer named ``encoder`` must also load the encoder of this plugin's own model files.
        recognises: ``(given: Path) -> Weights | None`` describes weights that the card does not list, given the name or
            the file after ``--weights``. It must download nothing.
        inherits_clips: whether a run that starts from a model file (``--weights FILE``) takes that file's ``clip``
            settings even if a preset, ``--config`` or ``--source`` is given. It matters only if the card lists weights.
        upstream_config: ``(arguments: Mapping) -> config`` converts the constructor arguments of the original code.

        trainable: the choices of ``train.trainable``. Each lists the parameters to train, by prefixes or glob patterns
            of their names; the others are frozen.
        shard_units: the class names of its repeated blocks. ``train.shard`` and ``train.checkpointing`` work on these.
        unused_parameters: glob patterns of the parameters that receive no gradient.
        heads: its auxiliary heads. If the run's loss does not train a head, medvid removes the head, provided that only
            a recipe, preset, method or plan enabled it. Otherwise the run is refused.
        capturable: whether training on one GPU may replay the network's kernels as a CUDA graph, without calling it
            again. Set it only if nothing but tensors can make one call differ from the next: the network counts no
            calls, and draws no random numbers outside PyTorch. medvid itself notices a network that reads values on
            the host or sends any, and then calls it as usual.

        streaming: whether the network can run on live video, through the methods ``initial_state(clips: int)`` and
            ``step(batch, state) -> outputs, state``. Scoring and prediction then keep the state through a video too,
            unless the initial state is None.
        prompts: the module that reads the points, boxes and masks with which users mark an object; see
            `medvid.prediction.prompts.PromptReader`. It is empty if the model takes no prompts.

        card: where it comes from, and its published weights.
        needs_weights: whether it is of no use without published weights. The command ``board`` then trains it only if
            the user names it.
        variant: ``(config: Mapping) -> str`` says in one line how a network differs from the published one of this
            name, and returns an empty text if it does not. The console, the report and the model card show that line.
        methods: the methods of its papers.
        tables: the comparisons of its papers, by name.

        base: the full name of the installed model that ``medvid.derive`` has derived this one from.
        change: a function that returns the changed network, given the network of ``base`` and the values of the
            ``added_settings``. If it is None, runs and model files name ``base`` as their model.
        overrides: the recipe of the derived model, which overrides all settings but the user's.
        added_settings: the defaults of the fields that ``config`` has beyond those of ``base``.
    """

    name: str
    tasks: tuple[str, ...]
    build: str

    # Settings and sizes
    config: str = NO_SETTINGS
    presets: Mapping[str, Settings] = field(default_factory=dict)
    candidates: tuple[Candidate, ...] = ()

    # Input
    clip: ClipSpec = ClipSpec()
    streams: str = ""
    channels: str = ""
    framing: str = ""

    # Default settings
    implies: str = ""
    recipe: Settings = field(default_factory=dict)
    embedded: Settings = field(default_factory=dict)

    # Loading weights
    importers: Mapping[str, str] = field(default_factory=dict)
    recognises: str = ""
    inherits_clips: bool = True
    upstream_config: str = ""

    # Training
    trainable: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    shard_units: tuple[str, ...] = ()
    unused_parameters: tuple[str, ...] = ()
    heads: tuple[Head, ...] = ()
    capturable: bool = False

    # Live video and prompts
    streaming: bool = False
    prompts: str = ""

    # Provenance and papers
    card: Card = Card()
    needs_weights: bool = False
    variant: str = ""
    methods: tuple[PublishedMethod, ...] = ()
    tables: Mapping[str, Table] = field(default_factory=dict)

    # Set only by `medvid.derive`
    base: str = ""
    change: Callable[..., Any] | None = None
    overrides: Settings = field(default_factory=dict)
    added_settings: Settings = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class DatasetSpec:
    """A way to read folders of one layout, or to generate videos. It needs ``name``, ``tasks`` and ``index``.

    Attributes:
        name: what the user types after ``--data`` or ``dataset=``.
        tasks: the tasks for which it can have annotation.
        index: ``(root: Path | None, config) -> Index`` lists the cases. It should open as few files as it can.
        config: a reference to the dataclass of its settings, ``dataset.…``; see `ModelSpec.config`.
        can_read: ``(root: Path) -> bool`` tells from file names alone whether a folder has this layout. Generated data
            need none.
        generic: whether the layout is very general. If a data set that is not generic can read the folder too, that one
            is used.
        fallback: whether it reads any videos and annotations that can be paired. If a data set that is neither generic
            nor a fallback reads a subfolder of the given folder, that one is used.
        folders: for a published layout, patterns of its top-level entries, such as ``Videos`` or ``*/*_frame.png``. No
            generic layout reads one of these folders.
        hint: ``(root: Path) -> str`` gives advice if no data set reads a folder that nearly has this layout, and
            otherwise an empty text.
        unlabelled: like ``index``, but for prediction: it lists every video without looking at annotations. It is not
            needed if ``index`` also lists the videos without annotation.
        loose: ``(path: Path) -> Index`` finds videos to predict on at a path whose layout no data set knows. It may
            also return the pair of ``cases`` and ``skipped``. If several data sets offer this, the first is used.
        defaults: the settings that this data set suggests.
        urls: whether ``root`` may also be a URL, as text. A URL is read by the first such data set with ``can_read``.
        origin: ``(root) -> DatasetSpec``, for a format that holds copies of other data sets. It returns the name, tasks
            and defaults of the original.
        sidecars: whether the layout is only annotation files that lie beside ordinary videos. Prediction then ignores
            these files and takes all videos of the folder, unless it finds none, or a setting names this data set.
    """

    name: str
    tasks: tuple[str, ...]
    index: str
    config: str = NO_SETTINGS
    can_read: str = ""
    generic: bool = False
    fallback: bool = False
    folders: tuple[str, ...] = ()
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
        name: what the user types after ``loss=``.
        tasks: the tasks that it can train.
        build: ``(config, outputs) -> medvid_core.losses.Loss``. That is any object with two methods, which both return
            a dict of scalar tensors with a key for each term of the loss. ``counts(batch)`` gives the number of labels,
            which may be 0, and ``__call__(outputs, batch)`` the loss summed over them, attached to the graph. If it is
            an ``nn.Module``, it is moved to the device, trained and stored in checkpoints. Like a network, it may have
            ``before_step`` and ``after_step``.
        config: a reference to the dataclass of its settings, ``loss.…``; see `ModelSpec.config`.
        streams: the streams that it reads besides the annotation and the model's own, such as a covariate.
        unlabelled: whether it also learns from videos without annotation. Training then samples these like all others.
        capturable: whether its kernels may be replayed as a CUDA graph; see `ModelSpec.capturable`.
        may_read_heads: false if it reads only the outputs that it is built for. A `Head` can then be left out.
    """

    name: str
    tasks: tuple[str, ...]
    build: str
    config: str = NO_SETTINGS
    streams: tuple[str, ...] = ()
    unlabelled: bool = False
    capturable: bool = False
    may_read_heads: bool = True
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class MetricSpec:
    """A metric.

    Attributes:
        name: what the user types in ``metrics=[…]``. The built metric gets this name too.
        tasks: the tasks that it can score.
        build: ``(outputs) -> medvid_core.metrics.Metric | CaseMetric``. A class with such a constructor will do.
        higher_is_better: whether larger values are better. The first metric of a run chooses its best checkpoint.
    """

    name: str
    tasks: tuple[str, ...]
    build: str
    higher_is_better: bool = True
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class PreprocessorSpec:
    """Computes streams from other streams, such as optical flow from the video, for each clip or once for each video.

    One with ``run`` is applied whenever a model needs what it provides. One with ``prepare`` must be chosen by name,
    with ``preprocess=NAME`` or in the model's recipe.

    Attributes:
        requires: the names of the streams that it reads.
        provides: the names of the streams that it makes.
        run: ``(sample: dict, config) -> dict`` returns the sample of one clip with the provided streams added.
        prepare: ``(full_name: str, config, streams) -> Preparation`` works on whole videos before training; see
            `medvid.cohort.preparation`. ``streams`` names the streams that the model reads.
        trial: settings with which ``prepare`` needs nothing but the video. The conformance tests use them.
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
    """A kind of prediction. ``task`` refers to a subclass of `medvid_core.tasks.Task` that takes no arguments."""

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
        name: the ``reader`` of a `medvid_core.data.cases.Source` in this format.
        suffixes: the endings of its file names, in lower case, each with its dot.
        module: the module that reads such files; see `medvid_core.data.readers.formats.Format`.
        recognises: ``(path: Path) -> bool``: recognises such a file by its content, whatever its name. Empty for
            formats recognised by file name alone.
        located: whether files say where in the patient their pixels lie, so that masks are oriented like their clip.
        notes: ``(cases: Sequence[Case], black_out: bool) -> list[str]``: what a user should know about the files of
            this format among the cases, given ``clip.black_out``. Shown as a command starts.
        recorded: the module that reads what such files hold beyond 8-bit images, such as 16-bit grey values; see
            `medvid.media.recorded.MetadataReader`.
    """

    name: str
    suffixes: tuple[str, ...]
    module: str
    recognises: str = ""
    located: bool = False
    notes: str = ""
    recorded: str = ""
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class WriterSpec:
    """A format in which ``predict --format`` writes predictions, besides masks and tables.

    Attributes:
        name: what the user types.
        build: ``(request: Request) -> Writer``, see `medvid.prediction.results`. Every process calls it before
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
        name: what the tables and the report call it.
        build: ``(training: Sequence[Case], scored: Sequence[Case], outputs, clip: ClipConfig) -> nn.Module | None``: a
            network, or a `medvid_core.inference.running.Answers`; None if it does not apply to these cases.
    """

    name: str
    build: str
    card: Card = Card()


@dataclass(frozen=True, kw_only=True)
class PoolingSpec:
    """A way to pool the predictions for the videos of a study into one (``study.pool=NAME``).

    Attributes:
        name: what the user types.
        predict: ``(model, outputs, study: Case, windows) -> dict[str, Tensor]`` returns each output's prediction [K].
            Under ``NAME:clips`` and ``NAME:weights``, it adds the predictions and weights [N,K] of the study's videos,
            with NaN for unreadable ones. Its settings are in the model's `ModelInfo.pooling`.
        fit: ``(session) -> str``, called by every process once the network is trained; the model keeps the text as
            ``fitted``. Until then, validation takes the mean. Empty if there is nothing to fit.
    """

    OF_CLIPS = ":clips"
    """The suffix of an output's name for the predictions of a study's single videos."""
    OF_WEIGHTS = ":weights"
    """The suffix of an output's name for the pooling weights of these videos."""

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


def check_tasks(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec], advice: str = "") -> None:
    """Check that a model, loss or metric supports the task of every output. ``advice`` says what to choose instead.

    Raises:
        ConfigError: naming the component and the first such output.
    """
    kind = {ModelSpec: "model", LossSpec: "loss", MetricSpec: "metric"}[type(spec)]
    unsupported = next((output for output in outputs if output.task not in spec.tasks), None)
    if unsupported is None:
        return
    remedy = advice or f"Choose another {kind} or data set"
    if kind == "model" and "segmentation" in spec.tasks:
        remedy += ", or make masks with medvid-run annotate"
    raise ConfigError(
        f"{kind.capitalize()} {spec.name!r} does {', '.join(spec.tasks)}, but the data need {unsupported.task} "
        f"(output {unsupported.name!r}). {remedy}."
    )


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
        message = f"Cannot import {reference!r}: {type(error).__name__}: {error}."
        if "'torch.jit' has no attribute 'interface'" in message:
            message += f' This PyTorch is too new for MONAI. Type: {pip_command()} "{TORCH_FOR_MONAI}" torchvision'
        raise PluginError(message) from error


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
        suggestion = did_you_mean(attribute, dir(module))
        raise PluginError(f"Module {module_name!r} has no attribute {attribute!r}.{suggestion}") from error


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, even if its annotations name what its module imports only for type checkers."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
