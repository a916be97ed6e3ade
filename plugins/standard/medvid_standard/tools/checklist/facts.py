"""What the records say, one function a topic. Each yields sentences with the file that backs them, or nothing.

Checklists get published: no sentence holds a path or the id of a case.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.evaluation.findings import FEWEST_PATIENTS
from medvid.formatting import as_float, counted, in_brackets, metric_name
from medvid.runs.records import read_omitted, read_validation_metric
from medvid.settings.defaults import default_settings
from medvid_core.config.settings import with_lists
from medvid_core.runs.stored import StoredRun
from medvid_standard.datasets.tables import read_table
from medvid_standard.tables import read_lines
from medvid_standard.tools.checklist.records import RESAMPLES, Records, Scoring

Facts = Iterator[tuple[str, str]]
RUN, CONFIG, SUMMARY = StoredRun.RECORD, StoredRun.CONFIG, StoredRun.SUMMARY
SITES = ("site", "centre", "center", "hospital", "institution")
_SLASHES = {"/", "\\"}


def _listed(values: Mapping[str, Any]) -> str:
    """Return the settings that have a value, without anything that may be a path."""
    texts = {key: str(with_lists(value)) for key, value in values.items() if value not in (None, "", [], (), {})}
    return ", ".join(f"{key}={'(not shown)' if _SLASHES & {*text} else text}" for key, text in texts.items())


def _settings(of: Records, *starts: str) -> str:
    return _listed({key: value for key, value in of.run.settings.items() if key.startswith(starts)})


def _interval(values: Sequence[Any]) -> str:
    return in_brackets(*map(as_float, values))


def sources(of: Records) -> Facts:
    """The data sets."""
    for each in (each for each in of.scorings if each.other or each.tables is of.run):
        data = each.tables.data
        kind = "synthetic videos from" if data.get("synthetic") else "files in the layout"
        yield (
            f"{each.name}: {kind} {data['name']}, fingerprint {data['fingerprint'][:8]}",
            SUMMARY if each.other else RUN,
        )


def files(of: Records) -> Facts:
    """What became of the files of an export, if their list lies beside the run's manifest."""
    root = Path(of.run.data["root"])
    table = (root if root.is_dir() else root.parent) / "files.csv"
    if not of.run.data["root"] or not table.is_file():
        return
    if not any({"kind", "used", "reason", "case_id"} <= {*cells} for _, cells in read_lines(table, {}, [])[:1]):
        return  # a table of the user's own
    rows = [row for _, row in read_table(table, ())]
    if not {row["case_id"] for row in rows} >= {*of.run.splits["train"]}:
        return  # that of another export
    unused = [row for row in rows if row["used"] == "no"]
    yield f"Of {len(rows)} exported files, {len(rows) - len(unused)} were taken", table.name
    reasons = Counter("damaged" if row["kind"] == "damaged" else f"{row['kind']}, {row['reason']}" for row in unused)
    for reason, count in reasons.most_common():
        yield f"{count} left out: {reason}", table.name


def skipped(of: Records) -> Facts:
    """Cases that could not be used."""
    yield f"{counted(len(of.run.data['skipped']), 'listed video')} could not be used", RUN
    if damaged := of.run.record.get("damaged"):
        yield f"{counted(len(damaged), 'video')} turned out to be damaged during the run", RUN


def missing(of: Records) -> Facts:
    """Cases without a score."""
    for each in of.scorings:
        count = sum(1 for _ in each.tables.stored.table()) - len(each.tables.rows)
        yield (
            f"{each.name}: {counted(count, 'case')} unreadable or without ground truth, so not scored",
            StoredRun.CASES,
        )


def subsets(of: Records) -> Facts:
    """The settings that choose cases and clips."""
    yield _settings(of, "dataset.", "outputs", "study.views", "clip.sampling", "clip.per_case", "clip.max_"), CONFIG


def preprocessing(of: Records) -> Facts:
    """How clips are made."""
    info = of.run.info
    clips = f"Clips of {info.frames} frames at stride {info.stride}, resized to {info.size[0]} × {info.size[1]} pixels"
    if info.rate:
        clips += f", from videos thinned to {info.rate:g} fps"
    yield f"{clips}; mean {list(info.clip.mean)}, standard deviation {list(info.clip.std)}", StoredRun.MODEL
    yield _settings(of, "clip.black_out", "clip.fan_crop", "clip.padding", "preprocess."), CONFIG


def split(of: Records) -> Facts:
    """The rule of the division."""
    if of.run.settings.get("split.file"):
        yield f"By a file of folds. {_settings(of, 'split.fold')}".rstrip(". "), CONFIG
    else:
        yield f"Parts that the data fix were kept; any others were drawn with {_settings(of, 'split.')}", CONFIG


def counts(of: Records) -> Facts:
    """Videos and patients of each part."""
    omitted = read_omitted(of.run.stored)
    for part, ids in of.run.splits.items():
        patients = f" of {counted(len(of.patients[part]), 'patient')}" if of.patients else ""
        used = f", of which the run used {len(set(ids) - omitted)}" if omitted.intersection(ids) else ""
        yield f"{part}: {counted(len(ids), 'video')}{patients}{used}", StoredRun.SPLITS
    for each in of.scorings:
        yield f"{each.name}: {_scored(each)}", StoredRun.CASES


def _scored(each: Scoring) -> str:
    rows, studies = each.tables.rows, each.record.get("studies")
    cases = f"{len(rows)} of {studies['studies']} studies" if studies else counted(len(rows), "video")
    return f"{cases} scored, from {counted(len({row['group_id'] for row in rows.values()}), 'patient')}"


def disjoint(of: Records) -> Facts:
    """Whether patients are shared between parts, counted rather than taken from the settings."""
    parts = Counter(patient for patients in of.patients.values() for patient in patients)
    if shared := sum(count > 1 for count in parts.values()):
        yield f"NOT disjoint: {counted(shared, 'patient')} in more than one part", StoredRun.IDENTITIES
    elif len(parts) == sum(map(len, of.run.splits.values())):
        yield "Disjoint by video; the data treat each video as a different patient", StoredRun.IDENTITIES
    elif parts:
        yield "Disjoint by patient", StoredRun.IDENTITIES


def model(of: Records) -> Facts:
    """The network."""
    about = of.run.record["model"]
    size = f"{about['parameters']:,} parameters, {about['trained_parameters']:,} of them trained"
    yield f"{about['name']} {about['version']}: {size}", RUN
    yield _settings(of, "model."), CONFIG
    yield from outputs(of)


def outputs(of: Records) -> Facts:
    """What is predicted."""
    for output in of.run.info.outputs:
        yield f"Output {output.name} ({output.task}): {', '.join(output.classes)}", RUN


def windows(of: Records) -> Facts:
    """How the clips of a video are joined."""
    yield f"Clips cover each video: {_settings(of, 'clip.blend', 'clip.overlap')}", CONFIG


def pooling(of: Records) -> Facts:
    """How the videos of a study are joined."""
    for each in of.scorings:
        if studies := each.record.get("studies"):
            yield f"{each.name}: one answer per study, pooled by {studies['pool']}", "studies.csv"


def software(of: Records) -> Facts:
    """Versions and hardware."""
    for key in ("versions", "plugins", "hardware"):
        yield ", ".join(f"{name} {value}" for name, value in of.run.record[key].items()), RUN


def initial_weights(of: Records) -> Facts:
    """The weights before training."""
    if weights := of.run.info.weights:
        yield _listed({key: weights.get(key) for key in ("name", "trained_on", "datasets")}), RUN
    if started := of.run.record.get("begun_from"):
        yield f"A file of weights with SHA-256 {started['sha256']}", RUN
    elif not weights:
        yield f"No --weights: the model's own initialisation, seed {of.run.seed}", RUN


def training(of: Records) -> Facts:
    """Loss, optimiser and augmentation."""
    keys = ("epochs", "max_steps", "batch_size", "precision", "ema", "patience", "trainable")
    yield _settings(of, *(f"train.{key}" for key in keys)), CONFIG
    if of.run.settings.get("train.batch_size") == "auto":
        yield f"The batch size that was chosen: {of.run.record['batch_size']}", RUN
    for section in ("loss.", "optimizer.", "schedule."):
        yield _settings(of, section), CONFIG
    usual = {key: value for key, value in default_settings({}).items() if key.startswith("augment.")}
    changed = {key: value for key, value in of.run.settings.items() if key in usual and with_lists(value) != usual[key]}
    yield _listed(changed) or "No augmentation", CONFIG


def selection(of: Records) -> Facts:
    """The choice of the final weights."""
    best = of.run.record.get("best") or {}
    if not of.run.splits.get("val"):
        yield "The last weights: there were no validation cases", RUN
    elif of.run.record.get("keeps_last"):
        yield "The last weights: the validation cases judged them, and so did not choose them", RUN
    elif math.isfinite(as_float(best.get("value"))):
        metric = metric_name(read_validation_metric(of.run.record))
        yield f"Those of step {best['step']}, which had the best {metric} on the validation cases", RUN


def ensemble(of: Records) -> Facts:
    """A run has one model."""
    yield "All results here are those of one model", RUN


def imbalance(of: Records) -> Facts:
    """Weights of classes."""
    settings = of.run.settings
    if keys := [
        key for key in settings if key.startswith("loss.") and key.endswith(".class_weights") and settings[key]
    ]:
        yield _settings(of, "loss.name", *keys), CONFIG


def metrics(of: Records) -> Facts:
    """The names of the metrics."""
    yield ", ".join(dict.fromkeys(metric_name(name) for each in of.scorings for name in each.values)), RUN


def uncertainty(of: Records) -> Facts:
    """The methods of the intervals."""
    if methods := {v.method for each in of.scorings for v in each.values.values() if not math.isnan(v.low)}:
        how = "; ".join(f"{name}, {RESAMPLES} resamples" if "bootstrap" in name else name for name in sorted(methods))
        yield f"95 % intervals: {how}. They leave out the variation between trainings", StoredRun.CASES


def _result(each: Scoring) -> Facts:
    values = {name: value for name, value in each.values.items() if not math.isnan(value.value)}
    shown = "; ".join(f"{metric_name(name)} {in_brackets(v.value, v.low, v.high)}" for name, v in values.items())
    said = [f"{each.name}, {_scored(each)}: {shown}"]
    said += dict.fromkeys(f"Caution: {value.note}" for value in values.values() if value.note)
    if lost := each.record.get("mapping", {}).get("left_out"):
        said.append(f"Caution: the mapping of classes left out {counted(len(lost), 'video')}")
    yield ". ".join([*said, *_cautions(each)]), StoredRun.CASES


def _cautions(each: Scoring) -> list[str]:
    """Say why a result may be too good."""
    said = []
    if each.record.get("split") in ("train", "val"):
        said.append("NOT independent: the run had no test cases")
    if learnt := each.tables.data.get("learnt_by_the_run"):
        said.append(f"NOT independent: the model learnt from {len(learnt)} of these videos, or from their patients")
    if each.tables.data["name"] in each.tables.info.weights.get("datasets", "").split():
        said.append("Caution: the initial weights were trained on this data set")
    return said


def internal_test(of: Records) -> Facts:
    """The run's own test, if it had one."""
    if of.run.record["split"] == "test":
        yield from _result(of.scorings[0])


def results(of: Records) -> Facts:
    """All results on the run's data."""
    yield from (fact for each in of.scorings if not each.other for fact in _result(each))


def other_results(of: Records) -> Facts:
    """All results on other data."""
    yield from (fact for each in of.scorings if each.other for fact in _result(each))


def all_results(of: Records) -> Facts:
    """Metrics on all data, calibration and subgroups."""
    for part in (results, other_results, reliability, subgroups):
        yield from part(of)


def mapping(of: Records) -> Facts:
    """How classes were matched."""
    for each in of.scorings:
        mapped = each.record.get("mapping") or {}
        for output, pair in mapped.get("outputs", {}).items():
            lines = [
                f"{' + '.join(sides['model'])} {'~' if sides['approximate'] else '='} {' + '.join(sides['data'])}"
                for sides in pair["classes"].values()
            ]
            lines += [f"not scored, of the {side}: {', '.join(own)}" for side, own in pair["not_scored"].items() if own]
            yield f"{each.name}, {output} (model = data): {'; '.join(lines)}", SUMMARY
            yield from ((f"{each.name}: {line}", SUMMARY) for line in pair.get("units", ()))
        if lost := mapped.get("left_out"):
            yield f"{each.name}: the mapping left out {counted(len(lost), 'video')}", SUMMARY


def _breakdowns(of: Records) -> Iterator[tuple[Scoring, str, list[dict[str, Any]], str]]:
    """Yield each ``--by``: the groups that are large enough to be named, and a remark on the rest."""
    for each in of.scorings:
        for column, (_, *rows) in each.record.get("subgroups", {}).items():
            large = [row for row in rows if row["patients"] >= FEWEST_PATIENTS]
            small = f"{counted(len(rows) - len(large), 'group')} of fewer than {FEWEST_PATIENTS} patients"
            yield each, column, large, small if len(large) < len(rows) else ""


def characteristics(of: Records) -> Facts:
    """Patients by the columns of ``--by``."""
    for each, column, rows, rest in _breakdowns(of):
        groups = [f"{row[column]}: {row['patients']} patients" for row in rows]
        yield f"{each.name}, by {column}: {'; '.join(filter(None, [*groups, rest]))}", SUMMARY


def populations(of: Records) -> Facts:
    """The same, if a column is known for both the run's data and others."""
    known = {(column, each.other) for each, column, _, _ in _breakdowns(of)}
    if any((column, not other) in known for column, other in known):
        yield from characteristics(of)


def subgroups(of: Records, only: Sequence[str] = ()) -> Facts:
    """The first metric by group; ``only``: for these columns."""
    for each, column, rows, rest in _breakdowns(of):
        if not only or column.lower() in only:
            name = next(iter(each.values))
            groups = [
                f"{row[column]} {_interval([row.get(name + end) for end in ('', ':low', ':high')])}" for row in rows
            ]
            yield f"{each.name}, {metric_name(name)} by {column}: {'; '.join(filter(None, [*groups, rest]))}", SUMMARY


def site_results(of: Records) -> Facts:
    """The first metric by site."""
    yield from subgroups(of, SITES)


def site_method(of: Records) -> Facts:
    """How sites were compared, if they were."""
    if any(site_results(of)):
        yield f"Each site of {FEWEST_PATIENTS} or more patients was scored separately, with intervals", SUMMARY


def _fits(of: Records) -> Iterator[dict[str, Any]]:
    return (fit for each in of.scorings for fit in each.record["model"].get("calibration", ()))


def calibration(of: Records) -> Facts:
    """The calibrations of the evaluated models."""
    for fit in _fits(of):
        slope, intercept = ([round(value, 3) for value in fit[key]] for key in ("slope", "intercept"))
        failed = f"; no fit was possible for {', '.join(fit['unfitted'])}" if fit["unfitted"] else ""
        yield f"Calibration of {fit['output']} on {fit['cases']}: logits × {slope} + {intercept}{failed}", SUMMARY


def thresholds(of: Records) -> Facts:
    """The thresholds from validation."""
    for fit in _fits(of):
        for label, rules in fit["thresholds"].items():
            cuts = ", ".join(f"{cut:.4g} ({rule})" for rule, cut in rules.items())
            yield f"Thresholds for {label}, from validation cases: {cuts}", SUMMARY


def _findings(of: Records) -> Iterator[tuple[str, dict[str, Any]]]:
    for each in of.scorings:
        for entry in each.record.get("probabilities", ()):
            about = "; ".join([f"{entry['positive']} of {entry['cases']} cases", *_cautions(each)])
            yield f"{each.name}, {entry['finding']} ({about})", entry


def _reliability(name: str, entry: Mapping[str, Any], state: str) -> tuple[str, str]:
    shown = (f"{key} {_interval(entry[state][key.lower()])}" for key in ("ECE", "Brier", "intercept", "slope"))
    return f"{name}, {state}: {'; '.join(shown)}", SUMMARY


def reliability(of: Records) -> Facts:
    """The calibration of the probabilities as they were scored."""
    for name, entry in _findings(of):
        if not entry["too_few"]:
            yield _reliability(name, entry, "calibrated" if "calibrated" in entry else "uncalibrated")


def calibration_results(of: Records) -> Facts:
    """Calibration before and after."""
    for name, entry in _findings(of):
        for state in ("uncalibrated", "calibrated") if "calibrated" in entry else ():
            yield _reliability(name, entry, state)


def operating_points(of: Records) -> Facts:
    """Results at thresholds from validation; never at one chosen on the scored cases."""
    for name, entry in _findings(of):
        for point in entry.get("operating_points", ()):
            if point["chosen_on"] == "validation":
                shown = "; ".join(f"{key} {_interval(value)}" for key, value in point["values"].items())
                yield f"{name}, threshold {point['threshold']:.4g} from validation: {shown}", SUMMARY


def failures(of: Records) -> Facts:
    """Where to look at errors."""
    shown = {"report.html": "The report lists the worst cases", "confusion.csv": "A confusion matrix"}
    yield from ((words, file) for file, words in shown.items() if (of.run.directory / file).is_file())
