"""The model card: the hub's metadata and a text. It is given no record, only what was picked from one."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from huggingface_hub import EvalResult, ModelCardData

from medvid.formatting import counted, joined, metric_name, number
from medvid.reports.render.markdown import escape, markdown_table
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_deploy.publish.header import listed
from medvid_deploy.publish.results import FEWEST, Result

UNKNOWN = "unknown"
NO_RESULT = "No result is recorded for this file."


@dataclass(frozen=True, kw_only=True)
class Statement:
    """What only the publisher can say; empty where they said nothing.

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
class Facts:
    """All that a card is made of.

    Attributes:
        info: the model, as it is published.
        statement: the publisher's words.
        dataset: the name of the reader of its training data; empty without the run's record.
        cases: ``train``, ``val``, ``test`` → number of videos; empty without the record.
        results: its scores.
        requires: distribution → version, of the plugins that it needs.
        needs: sentences about files that it needs, but that are not published with it.
        masks: the number of ``all`` training masks and of the ``model_labelled`` ones; empty if a model made none.
        remembers_patients: whether the weights hold features of single patients.
        method: the published method that its run has followed, in one line; empty if there is none.
    """

    info: ModelInfo
    statement: Statement
    dataset: str
    cases: Mapping[str, int]
    results: Sequence[Result]
    requires: Mapping[str, str]
    needs: Sequence[str]
    masks: Mapping[str, int] = field(default_factory=dict)
    remembers_patients: bool = False
    method: str = ""

    @property
    def data_terms(self) -> str:
        """The licence of the training data according to their plugin; empty if it names none."""
        known = self.dataset in registry().names("dataset")
        return registry().find("dataset", self.dataset).spec.card.data_license if known else ""

    @property
    def restrictions(self) -> list[str]:
        """Inherited terms that restrict use, or may."""
        weights, known = self.info.weights, listed(self.info)
        found = [f"the training data: {self.data_terms}"] if self.data_terms else []
        if weights and (known is None or known.restricted):
            found.append(f"{weights['name']}: {weights['terms'] or UNKNOWN}")
        if self.remembers_patients:
            found.append("its memory: the weights hold features of patients' videos, and count as patient data")
        if not self.dataset:
            found.append(f"its training data{'' if weights else ' and initial weights'}: {UNKNOWN}")
        return found


def card(facts: Facts) -> str:
    """Return ``README.md``."""
    info, about = facts.info, facts.info.spec.card
    predicts = joined([f"{output.name} ({output.task.replace('_', ' ')})" for output in info.outputs])
    parts = [
        f"# {escape(info.name.partition('/')[2])}: {escape(predicts)}",
        escape(about.summary),
        info.variant and f"**This network is** {escape(info.variant)}.",
        "**This is not a medical device.** No authority has approved it for diagnosis or treatment.",
        "## Intended use",
        *map(
            escape, re.split(r"(?:\r?\n){2,}", facts.statement.intended_use.strip() or "Not stated by the publisher.")
        ),
        "## Model",
        markdown_table(("", ""), list(_model(facts))),
        "## Results",
        *([part for result in facts.results for part in _result(result)] or [NO_RESULT]),
        "## Licences",
        markdown_table(("of", "terms"), list(_licences(facts))),
        *(["Inherited terms apply, whatever the licence of these weights says."] if facts.restrictions else []),
        "## Use it",
        _usage(facts),
        *map(escape, facts.needs),
    ]
    return f"---\n{_metadata(facts).to_yaml()}\n---\n\n" + "\n\n".join(filter(None, parts)) + "\n"


def _metadata(facts: Facts) -> ModelCardData:
    """Return what the hub searches and shows; a licence is named only if nothing inherited may contradict it."""
    name, tasks = facts.info.name.partition("/")[2], sorted({output.task for output in facts.info.outputs})
    scores = [
        EvalResult(
            task_type=f"video-{tasks[0]}",
            dataset_type=result.dataset,
            dataset_name=f"{result.dataset}, {result.counted}",
            dataset_split=result.part,
            metric_type=metric,
            metric_value=float(f"{value:.4g}"),
        )
        for result in facts.results
        if result.scores.patients >= FEWEST and not result.caveats  # the hub would show the number without them
        for metric, value in result.scores.rows[0].numbers.items()
        if "/" not in metric and not math.isnan(value)
    ]
    return ModelCardData(
        library_name="medvid",
        license="other" if facts.restrictions else facts.statement.license.lower() or UNKNOWN,
        pipeline_tag="video-classification" if tasks == ["classification"] else None,
        tags=["medical", "video", name, *tasks],
        model_name=name,
        eval_results=scores or None,
    )


def _model(facts: Facts) -> Iterator[tuple[str, str]]:
    info, about = facts.info, facts.info.spec.card
    yield "architecture", f"{info.name} {info.version}"
    yield "initial weights", info.weights.get("name") or ("random" if facts.dataset else UNKNOWN)
    yield from ((name, text) for name, text in (("paper", about.paper), ("original code", about.upstream)) if text)
    yield from ((f"predicts {output.name}", ", ".join(output.classes)) for output in info.outputs)
    frames = counted(info.frames, "frame")
    yield "reads", f"clips of {frames}, stride {info.stride}, {info.size[1]} × {info.size[0]} pixels"
    if info.rate:
        yield "frames per second that it analyses", f"{info.rate:g}"
    if info.fps:
        yield "frames per second in training", " to ".join(dict.fromkeys(f"{rate:g}" for rate in info.fps))
    if info.pooling:
        yield "answers", f"one per study, pooled by {info.pooling['pool']}"
    yield from ((f"calibration of {fit.output}", f"on {fit.cases}") for fit in info.calibration)
    counts = ", ".join(f"{count} {part}" for part, count in facts.cases.items())
    data = f"files in the {facts.dataset} layout"
    if info.synthetic:  # initial weights may have learnt from patients
        data = f"{facts.dataset} (synthetic{'; but see the initial weights' if info.weights else ', no patients'})"
    yield "training data", f"{data}; videos: {counts}" if facts.dataset else UNKNOWN
    if facts.method:
        yield "trained by", facts.method
    if facts.masks:
        yield "training masks", f"{facts.masks['model_labelled']:,} of {facts.masks['all']:,} are model-labelled"


def _result(result: Result) -> list[str]:
    title = f"### {escape(result.dataset)}, {escape(result.part)}: {result.counted}"
    if result.scores.patients < FEWEST:
        return [title, f"Left out: a result on fewer than {FEWEST} patients says too much about each of them."]
    scores = result.scores
    names = [name for name in scores.names if scores.rows[0][name].is_defined]
    rows = [(metric_name(name), *(number(row[name].value) for row in scores.rows_and_baselines)) for name in names]
    head = [
        *("model", "model, live")[: len(scores.rows)],
        *(f"baseline: {row.label}" for row in scores.baselines.values()),
    ]
    return [title, escape(" ".join(result.caveats)), markdown_table(("metric", *head), rows)]


def _licences(facts: Facts) -> Iterator[tuple[str, str]]:
    weights, about, stated = facts.info.weights, facts.info.spec.card, facts.statement
    yield "these weights", stated.license or f"{UNKNOWN}: the publisher stated none"
    if weights:
        seen = f", trained on {weights['trained_on']}" if weights["trained_on"] else ""
        yield f"initial weights: {weights['name']}{seen}", weights["terms"] or UNKNOWN
    else:
        yield "initial weights", "none: trained from scratch" if facts.dataset else UNKNOWN
    if about.weights_license and not listed(facts.info) and (weights or not facts.dataset):
        yield "weights for this architecture, according to its plugin", about.weights_license
    said = [facts.data_terms, stated.data_license and f"according to the publisher: {stated.data_license}"]
    yield (
        "training data",
        "; ".join(filter(None, said)) or ("synthetic; no terms stated" if facts.info.synthetic else UNKNOWN),
    )
    yield "code", about.code_license or UNKNOWN


def _usage(facts: Facts) -> str:
    plugins = joined(["`medvid-deploy`", *(f"`{name}>={version}`" for name, version in facts.requires.items())])
    return (
        f"Install {plugins}. SOURCE is `hf://` followed by the name of this repository, "
        "or this folder.\n\n```bash\nmedvid-run pull SOURCE --out model\nmedvid-run predict model video.mp4\n"
        "medvid-run evaluate model --data FOLDER\n```"
    )
