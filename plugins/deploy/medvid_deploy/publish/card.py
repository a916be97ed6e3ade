"""The model card: Hugging Face metadata and a Markdown text.

It is rendered from selected fields only, never from a run's whole record, so that no private detail can leak into it.
``pack.py`` collects those fields in a `ModelCardContent`, and `render_model_card` turns them into ``README.md``: YAML
metadata, and then the sections on intended use, model, results, licences and usage.

Three parties contribute to it:

- the *publisher*, who uploads the model, states its intended use and licence (`PublisherStatement`);
- the *plugin* that implements the architecture names its paper and its licences (``info.spec.card``);
- the *record* of the training run names the data set and holds the results. A model file may come without its record.
  The card then calls the training data unknown, and also the initial weights unless the file names them.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from huggingface_hub import EvalResult, ModelCardData

from medvid.formatting import counted, joined, metric_name, number
from medvid.reports.render.markdown import escape, markdown_table
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_deploy.publish.header import find_listed_weights
from medvid_deploy.publish.results import MIN_PATIENTS, PublishedResult

UNKNOWN = "unknown"
NO_RESULT = "No result is recorded for this file."


@dataclass(frozen=True, kw_only=True)
class PublisherStatement:
    """The information that only the publisher can provide. A field is empty if it was not stated.

    Attributes:
        intended_use: what the model is for.
        license: of the weights, as the hub names it: ``apache-2.0``, ``cc-by-nc-4.0``.
        data_license: of the training data.
        pretrained_license: of the weights that training started from.
    """

    intended_use: str = ""
    license: str = ""
    data_license: str = ""
    pretrained_license: str = ""


@dataclass(frozen=True, kw_only=True)
class ModelCardContent:
    """Everything that a model card is rendered from.

    Attributes:
        info: the model, as it is published.
        statement: the intended use and the licences, as given by the publisher.
        dataset: the name of the reader of its training data; empty without the run's record.
        num_videos_by_split: ``train``, ``val``, ``test`` → number of videos; empty without the record.
        results: its scores.
        required_plugins: distribution → version, of the plugins that it needs.
        missing_file_notes: sentences about files that it needs, but that are not published with it.
        mask_counts: the number of ``all`` and of ``model_labelled`` training masks; empty if a model made none.
        remembers_patients: whether the weights hold features of single patients.
        method: the published method that its run has followed, in one line; empty if there is none.
    """

    info: ModelInfo
    statement: PublisherStatement
    dataset: str
    num_videos_by_split: Mapping[str, int]
    results: Sequence[PublishedResult]
    required_plugins: Mapping[str, str]
    missing_file_notes: Sequence[str]
    mask_counts: Mapping[str, int] = field(default_factory=dict)
    remembers_patients: bool = False
    method: str = ""

    @property
    def has_run_record(self) -> bool:
        """Whether the record of the training run was available."""
        return bool(self.dataset)

    @property
    def architecture_name(self) -> str:
        """The model's name without its distribution: ``vivim`` for ``medvid-vivim/vivim``."""
        return self.info.name.partition("/")[2]

    @property
    def data_terms(self) -> str:
        """The licence of the training data according to their plugin; empty if it names none."""
        is_installed = self.dataset in registry().names("dataset")
        return registry().find("dataset", self.dataset).spec.card.data_license if is_installed else ""

    @property
    def restrictions(self) -> list[str]:
        """The terms, inherited from the training data or the initial weights, that restrict use or are unknown."""
        initial_weights = self.info.weights
        listed_weights = find_listed_weights(self.info)  # the plugin's entry for the initial weights, if it has one
        are_weights_unrestricted = listed_weights is not None and not listed_weights.restricted
        restrictions = []
        if self.data_terms:
            restrictions.append(f"the training data: {self.data_terms}")
        if initial_weights and not are_weights_unrestricted:
            restrictions.append(f"{initial_weights['name']}: {initial_weights['terms'] or UNKNOWN}")
        if self.remembers_patients:
            restrictions.append("its memory: the weights hold features of patients' videos, and count as patient data")
        if not self.has_run_record:
            subject = "its training data" if initial_weights else "its training data and initial weights"
            restrictions.append(f"{subject}: {UNKNOWN}")
        return restrictions


def render_model_card(content: ModelCardContent) -> str:
    """Return the text of ``README.md``."""
    paragraphs = [
        *_render_introduction(content),
        "## Intended use",
        *_render_intended_use(content.statement),
        "## Model",
        markdown_table(("", ""), list(_list_model_rows(content))),
        "## Results",
        *_render_results(content.results),
        "## Licences",
        *_render_licences(content),
        "## Use it",
        _render_usage(content),
        *map(escape, content.missing_file_notes),
    ]
    body = "\n\n".join(paragraph for paragraph in paragraphs if paragraph)
    front_matter = _build_hub_metadata(content).to_yaml()
    return f"---\n{front_matter}\n---\n\n{body}\n"


# -- The YAML metadata -------------------------------------------------------------------------------------------------


def _build_hub_metadata(content: ModelCardContent) -> ModelCardData:
    """Return the hub's searchable metadata."""
    tasks = sorted({output.task for output in content.info.outputs})
    scores = list(_list_hub_scores(content.results, tasks))
    return ModelCardData(
        library_name="medvid",
        license=_choose_hub_licence(content),
        pipeline_tag="video-classification" if tasks == ["classification"] else None,
        tags=["medical", "video", content.architecture_name, *tasks],
        model_name=content.architecture_name,
        eval_results=scores or None,
    )


def _choose_hub_licence(content: ModelCardContent) -> str:
    if content.restrictions:  # these inherited terms may contradict the publisher's licence
        return "other"
    return content.statement.license.lower() or UNKNOWN


def _list_hub_scores(results: Sequence[PublishedResult], tasks: Sequence[str]) -> Iterator[EvalResult]:
    """Yield the model's overall scores. The hub cannot show caveats beside them, so results with any are left out."""
    for result in results:
        if result.scores.patients < MIN_PATIENTS or result.caveats:
            continue
        model_scores = result.scores.rows[0].numbers
        for metric, value in model_scores.items():
            is_component = "/" in metric  # such as "dice/lv"
            if is_component or math.isnan(value):
                continue
            yield EvalResult(
                task_type=f"video-{tasks[0]}",
                dataset_type=result.dataset,
                dataset_name=f"{result.dataset}, {result.case_count_text}",
                dataset_split=result.split,
                metric_type=metric,
                metric_value=float(f"{value:.4g}"),
            )


# -- The sections of the text, in order. Each `_render_…` function returns Markdown. -----------------------------------


def _render_introduction(content: ModelCardContent) -> list[str]:
    info = content.info
    outputs_text = joined([f"{output.name} ({output.task.replace('_', ' ')})" for output in info.outputs])
    paragraphs = [f"# {escape(content.architecture_name)}: {escape(outputs_text)}", escape(info.spec.card.summary)]
    if info.variant:  # how the network differs from the published one of this name
        paragraphs.append(f"**This network is** {escape(info.variant)}.")
    paragraphs.append("**This is not a medical device.** No authority has approved it for diagnosis or treatment.")
    return paragraphs


def _render_intended_use(statement: PublisherStatement) -> list[str]:
    text = statement.intended_use.strip() or "Not stated by the publisher."
    paragraphs = re.split(r"(?:\r?\n){2,}", text)  # at blank lines
    return [escape(paragraph) for paragraph in paragraphs]


def _list_model_rows(content: ModelCardContent) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each row in the table that describes the model."""
    info = content.info
    plugin_card = info.spec.card
    yield "architecture", f"{info.name} {info.version}"
    yield "initial weights", info.weights.get("name") or ("random" if content.has_run_record else UNKNOWN)
    if plugin_card.paper:
        yield "paper", plugin_card.paper
    if plugin_card.upstream:
        yield "original code", plugin_card.upstream
    for output in info.outputs:
        yield f"predicts {output.name}", ", ".join(output.classes)
    frames = counted(info.frames, "frame")
    height, width = info.size
    yield "reads", f"clips of {frames}, stride {info.stride}, {width} × {height} pixels"
    if info.rate:
        yield "frames per second that it analyses", f"{info.rate:g}"
    if info.fps:
        distinct_rates = dict.fromkeys(f"{rate:g}" for rate in info.fps)  # the lowest and the highest
        yield "frames per second in training", " to ".join(distinct_rates)
    if info.pooling:
        yield "predictions", f"one per study, pooled by {info.pooling['pool']}"
    for calibration in info.calibration:
        yield f"calibration of {calibration.output}", f"on {calibration.cases}"
    yield "training data", _describe_training_data(content)
    if content.method:
        yield "trained by", content.method
    if content.mask_counts:
        yield (
            "training masks",
            f"{content.mask_counts['model_labelled']:,} of {content.mask_counts['all']:,} are model-labelled",
        )


def _describe_training_data(content: ModelCardContent) -> str:
    if not content.has_run_record:
        return UNKNOWN
    if not content.info.synthetic:
        source = f"files in the {content.dataset} layout"
    elif content.info.weights:  # these may have been trained on patient data
        source = f"{content.dataset} (synthetic; but see the initial weights)"
    else:
        source = f"{content.dataset} (synthetic, no patients)"
    counts = ", ".join(f"{count} {split}" for split, count in content.num_videos_by_split.items())
    return f"{source}; videos: {counts}"


def _render_results(results: Sequence[PublishedResult]) -> list[str]:
    if not results:
        return [NO_RESULT]
    return [paragraph for result in results for paragraph in _render_result(result)]


def _render_result(result: PublishedResult) -> list[str]:
    """Return the Markdown paragraphs of one result: title, warnings and table of metrics."""
    title = f"### {escape(result.dataset)}, {escape(result.split)}: {result.case_count_text}"
    if result.scores.patients < MIN_PATIENTS:
        return [title, f"Omitted: a result on fewer than {MIN_PATIENTS} patients reveals too much about each of them."]
    return [title, escape(" ".join(result.caveats)), _render_score_table(result)]


def _render_score_table(result: PublishedResult) -> str:
    """Return a table with a line for each metric, and a column for the model and for each baseline."""
    scores = result.scores
    # Each of the "rows" of `scores` is one column here: the model on whole videos, and perhaps also on a live stream.
    model_scores = scores.rows[0]
    model_titles = ("model", "model, live")[: len(scores.rows)]
    baseline_titles = [f"baseline: {baseline.label}" for baseline in scores.baselines.values()]
    lines = []
    for metric in scores.names:
        if model_scores[metric].is_defined:
            values = [number(column[metric].value) for column in scores.rows_and_baselines]
            lines.append((metric_name(metric), *values))
    return markdown_table(("metric", *model_titles, *baseline_titles), lines)


def _render_licences(content: ModelCardContent) -> list[str]:
    paragraphs = [markdown_table(("of", "terms"), list(_list_licence_rows(content)))]
    if content.restrictions:
        paragraphs.append("Inherited terms apply, whatever the licence of these weights says.")
    return paragraphs


def _list_licence_rows(content: ModelCardContent) -> Iterator[tuple[str, str]]:
    """Yield the subject and the terms of each row in the table of licences."""
    yield "these weights", content.statement.license or f"{UNKNOWN}: the publisher stated none"
    yield from _list_initial_weights_rows(content)
    yield "training data", _describe_data_licence(content)
    yield "code", content.info.spec.card.code_license or UNKNOWN


def _list_initial_weights_rows(content: ModelCardContent) -> Iterator[tuple[str, str]]:
    """Yield the rows on the licence of the weights that training started from."""
    weights = content.info.weights
    if not weights and content.has_run_record:
        yield "initial weights", "none: trained from scratch"
        return
    if weights:
        pretraining_data = f", trained on {weights['trained_on']}" if weights["trained_on"] else ""
        yield f"initial weights: {weights['name']}{pretraining_data}", weights["terms"] or UNKNOWN
    else:
        yield "initial weights", UNKNOWN
    # If the plugin does not list these very weights, its general terms for weights may apply.
    general_terms = content.info.spec.card.weights_license
    if general_terms and not find_listed_weights(content.info):
        yield "weights for this architecture, according to its plugin", general_terms


def _describe_data_licence(content: ModelCardContent) -> str:
    terms = []
    if content.data_terms:
        terms.append(content.data_terms)
    if content.statement.data_license:
        terms.append(f"according to the publisher: {content.statement.data_license}")
    if terms:
        return "; ".join(terms)
    return "synthetic; no terms stated" if content.info.synthetic else UNKNOWN


def _render_usage(content: ModelCardContent) -> str:
    plugins = joined(
        ["`medvid-deploy`", *(f"`{name}>={version}`" for name, version in content.required_plugins.items())]
    )
    return (
        f"Install {plugins}. SOURCE is `hf://` followed by the name of this repository, "
        "or this folder.\n\n```bash\nmedvid-run pull SOURCE --out model\nmedvid-run predict model video.mp4\n"
        "medvid-run evaluate model --data FOLDER\n```"
    )
