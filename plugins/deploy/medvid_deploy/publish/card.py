"""The model card: Hugging Face metadata and a Markdown text.

It is rendered from selected fields only, never from a run's whole record, so that no private detail can leak into it.
``pack.py`` collects those fields in a `ModelCardContent`, and `render_model_card` turns them into ``README.md``: YAML
metadata, and then the sections on intended use, model, results, licences and usage.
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
    """The information that only the publisher can provide. A field is empty if they did not.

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
    def data_terms(self) -> str:
        """The licence of the training data according to their plugin; empty if it names none."""
        is_installed = self.dataset in registry().names("dataset")
        return registry().find("dataset", self.dataset).spec.card.data_license if is_installed else ""

    @property
    def restrictions(self) -> list[str]:
        """The terms, inherited from the training data or the initial weights, that restrict use or are unknown."""
        weights = self.info.weights
        known_weights = find_listed_weights(self.info)
        restrictions = [f"the training data: {self.data_terms}"] if self.data_terms else []
        if weights and (known_weights is None or known_weights.restricted):
            restrictions.append(f"{weights['name']}: {weights['terms'] or UNKNOWN}")
        if self.remembers_patients:
            restrictions.append("its memory: the weights hold features of patients' videos, and count as patient data")
        if not self.dataset:
            subject = "its training data" if weights else "its training data and initial weights"
            restrictions.append(f"{subject}: {UNKNOWN}")
        return restrictions


def render_model_card(content: ModelCardContent) -> str:
    """Return the text of ``README.md``."""
    info = content.info
    plugin_card = info.spec.card
    intended_use = content.statement.intended_use.strip() or "Not stated by the publisher."
    result_paragraphs = [paragraph for result in content.results for paragraph in _render_result(result)]
    outputs_text = joined([f"{output.name} ({output.task.replace('_', ' ')})" for output in info.outputs])
    paragraphs = [
        f"# {escape(info.name.partition('/')[2])}: {escape(outputs_text)}",
        escape(plugin_card.summary),
        info.variant and f"**This network is** {escape(info.variant)}.",
        "**This is not a medical device.** No authority has approved it for diagnosis or treatment.",
        "## Intended use",
        *map(escape, re.split(r"(?:\r?\n){2,}", intended_use)),
        "## Model",
        markdown_table(("", ""), list(_list_model_rows(content))),
        "## Results",
        *(result_paragraphs or [NO_RESULT]),
        "## Licences",
        markdown_table(("of", "terms"), list(_list_licence_rows(content))),
        *(["Inherited terms apply, whatever the licence of these weights says."] if content.restrictions else []),
        "## Use it",
        _render_usage(content),
        *map(escape, content.missing_file_notes),
    ]
    return f"---\n{_build_hub_metadata(content).to_yaml()}\n---\n\n" + "\n\n".join(filter(None, paragraphs)) + "\n"


def _build_hub_metadata(content: ModelCardContent) -> ModelCardData:
    """Return the hub's searchable metadata. A licence is named only if no inherited terms may contradict it."""
    name = content.info.name.partition("/")[2]
    tasks = sorted({output.task for output in content.info.outputs})
    # The hub shows a score without its caveats, so only results that have none are listed.
    scores = [
        EvalResult(
            task_type=f"video-{tasks[0]}",
            dataset_type=result.dataset,
            dataset_name=f"{result.dataset}, {result.case_count_text}",
            dataset_split=result.split,
            metric_type=metric,
            metric_value=float(f"{value:.4g}"),
        )
        for result in content.results
        if result.scores.patients >= MIN_PATIENTS and not result.caveats
        for metric, value in result.scores.rows[0].numbers.items()
        if "/" not in metric and not math.isnan(value)
    ]
    return ModelCardData(
        library_name="medvid",
        license="other" if content.restrictions else content.statement.license.lower() or UNKNOWN,
        pipeline_tag="video-classification" if tasks == ["classification"] else None,
        tags=["medical", "video", name, *tasks],
        model_name=name,
        eval_results=scores or None,
    )


def _list_model_rows(content: ModelCardContent) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each row in the table that describes the model."""
    info = content.info
    plugin_card = info.spec.card
    yield "architecture", f"{info.name} {info.version}"
    yield "initial weights", info.weights.get("name") or ("random" if content.dataset else UNKNOWN)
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
        yield "frames per second in training", " to ".join(dict.fromkeys(f"{rate:g}" for rate in info.fps))
    if info.pooling:
        yield "predictions", f"one per study, pooled by {info.pooling['pool']}"
    for fit in info.calibration:
        yield f"calibration of {fit.output}", f"on {fit.cases}"
    yield "training data", _describe_training_data(content)
    if content.method:
        yield "trained by", content.method
    if content.mask_counts:
        yield (
            "training masks",
            f"{content.mask_counts['model_labelled']:,} of {content.mask_counts['all']:,} are model-labelled",
        )


def _describe_training_data(content: ModelCardContent) -> str:
    if not content.dataset:
        return UNKNOWN
    if not content.info.synthetic:
        source = f"files in the {content.dataset} layout"
    elif content.info.weights:  # these may have been trained on patient data
        source = f"{content.dataset} (synthetic; but see the initial weights)"
    else:
        source = f"{content.dataset} (synthetic, no patients)"
    counts = ", ".join(f"{count} {split}" for split, count in content.num_videos_by_split.items())
    return f"{source}; videos: {counts}"


def _render_result(result: PublishedResult) -> list[str]:
    """Return the Markdown paragraphs of one result: title, warnings and table of metrics."""
    title = f"### {escape(result.dataset)}, {escape(result.split)}: {result.case_count_text}"
    if result.scores.patients < MIN_PATIENTS:
        return [title, f"Omitted: a result on fewer than {MIN_PATIENTS} patients reveals too much about each of them."]
    scores = result.scores
    names = [name for name in scores.names if scores.rows[0][name].is_defined]
    rows = [(metric_name(name), *(number(row[name].value) for row in scores.rows_and_baselines)) for name in names]
    column_titles = [
        *("model", "model, live")[: len(scores.rows)],
        *(f"baseline: {row.label}" for row in scores.baselines.values()),
    ]
    return [title, escape(" ".join(result.caveats)), markdown_table(("metric", *column_titles), rows)]


def _list_licence_rows(content: ModelCardContent) -> Iterator[tuple[str, str]]:
    """Yield the subject and the terms of each row in the table of licences."""
    weights = content.info.weights
    plugin_card = content.info.spec.card
    statement = content.statement
    yield "these weights", statement.license or f"{UNKNOWN}: the publisher stated none"
    if weights:
        pretraining_data = f", trained on {weights['trained_on']}" if weights["trained_on"] else ""
        yield f"initial weights: {weights['name']}{pretraining_data}", weights["terms"] or UNKNOWN
    else:
        yield "initial weights", "none: trained from scratch" if content.dataset else UNKNOWN
    may_have_initial_weights = bool(weights) or not content.dataset
    if plugin_card.weights_license and may_have_initial_weights and not find_listed_weights(content.info):
        yield "weights for this architecture, according to its plugin", plugin_card.weights_license
    data_terms = [content.data_terms] if content.data_terms else []
    if statement.data_license:
        data_terms.append(f"according to the publisher: {statement.data_license}")
    without_terms = "synthetic; no terms stated" if content.info.synthetic else UNKNOWN
    yield "training data", "; ".join(data_terms) or without_terms
    yield "code", plugin_card.code_license or UNKNOWN


def _render_usage(content: ModelCardContent) -> str:
    plugins = joined(
        ["`medvid-deploy`", *(f"`{name}>={version}`" for name, version in content.required_plugins.items())]
    )
    return (
        f"Install {plugins}. SOURCE is `hf://` followed by the name of this repository, "
        "or this folder.\n\n```bash\nmedvid-run pull SOURCE --out model\nmedvid-run predict model video.mp4\n"
        "medvid-run evaluate model --data FOLDER\n```"
    )
