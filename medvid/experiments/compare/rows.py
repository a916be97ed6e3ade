"""Turn models, a plugin's table and the user's own rows into the rows of a comparison, and plan them."""

import re
from collections.abc import Sequence, Set
from dataclasses import replace
from pathlib import Path

from medvid.experiments.train_many import Contender, runs_of
from medvid.own.specs import is_own, shorten_name
from medvid.planning.request import Relative
from medvid.settings.added import list_added_keys
from medvid.settings.parsing import as_word, parse_overrides
from medvid.settings.plan import Plan
from medvid.training.planner import Planner, read_plan
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import ConfigError, did_you_mean, quoted
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Row, Settings, Table

_OF_A_MODEL = ("model.", "loss.", "preprocess.", "train.method")
"""Settings, or their beginnings, that hold only for the rows of the models that the user has named."""

_OF_ALL_ROWS = (
    *("dataset.", "split.", "preset", "seed", "train.minutes", "outputs"),
    *("evaluate.at", "evaluate.model_labelled", "train.partial_classes"),
)
"""Settings in which rows must not differ."""

_INHERITED = (
    *("clip.size", "clip.frames", "clip.stride", "clip.rate", "clip.patch"),
    *("model.temporal_stage", "train.short_run"),
)
"""What the rows of one model and method take from the plan of the first of them. A stage stands in for long clips."""

_ON_TOP_OF_A_PLAN = ("optimizer.", "schedule.name", "loss.", "augment.", "train.accumulate")
"""A row's own settings that leave it the plan of the others. Any other may change what a step costs, or the network."""

_WEIGHTS = "weights"
"""Among a row's settings, this names its own initial weights, as ``--weights`` does for all rows."""


def tabulate_models(models: Sequence[Row], out: Path) -> Table:
    """Return the table whose rows are just the models."""
    return Table(summary="", rows=tuple(replace(row, name=row.name or _name_row(row, models, out)) for row in models))


def find_table(models: Sequence[Row], name: str) -> Table:
    """Return the table of this name, which belongs to the only model."""
    if len(models) != 1 or models[0].name:
        raise ConfigError(f"A table belongs to one model. Name it: --models MODEL --table {quoted(name)}.")
    model = models[0].model
    tables = registry().get(ModelSpec, model).tables
    if name not in tables:
        offered = "; ".join(f"{key} ({table.summary})" for key, table in tables.items())
        advice = f"It has: {offered}." if tables else "Give your own rows with --row."
        raise ConfigError(f"{model} has no table {name!r}.{did_you_mean(name, tables)} {advice}")
    return tables[name]


def _name_row(row: Row, rows: Sequence[Row], out: Path) -> str:
    """Name a row after its model. Different networks of one name, such as two lambdas, are numbered."""
    model = _name_model(row.model)
    if not is_own(model) or runs_of(out, model).is_dir():  # up to 0.8.0, the name of a row held the checksum
        return model
    name = shorten_name(model)
    namesakes = list(dict.fromkeys(each.model for each in rows if shorten_name(each.model) == name))
    return f"{name} {namesakes.index(row.model) + 1}" if len(namesakes) > 1 else name


def parse_row(text: str) -> Row:
    """Read ``NAME: key=value key=value``. A value may hold spaces, and ``model=NAME`` chooses another model."""
    name, colon, words = text.partition(":")
    if not colon or "=" in name or not re.search(r"\w", name):
        raise ConfigError(f'{text!r} is not a row. Write --row "NAME: key=value key=value", in double quotes.')
    settings = parse_overrides([word for word in re.split(r"\s+(?=\w[\w.-]*=)", words.strip()) if word])
    model = str(settings.pop("model.name", ""))
    return Row(name.strip(), settings, model)


def list_contenders(table: Table, models: Sequence[str], settings: Sequence[str]) -> list[Contender]:
    """Return the rows with all their settings: the table's, then the user's, then the row's own."""
    named = [_find_base(model) for model in models]
    if "train.method" in parse_overrides(settings):  # a baseline has no method
        named = [model for model in named if registry().get(ModelSpec, model).methods] or named
    shared = [*_spell(table.settings), *settings]
    general = [word for word in shared if not any(key.startswith(_OF_A_MODEL) for key in parse_overrides([word]))]
    shared_keys = parse_overrides(shared).keys()
    specs = [registry().get(ModelSpec, row.model or models[0]) for row in table.rows]
    added_keys = {key for spec in specs for key in list_added_keys(spec)}  # they hold for the models that have them
    found = []
    for row, spec in zip(map(_drop_weights, table.rows), specs, strict=True):
        if fixed := [key for key in row.settings if key.startswith(_OF_ALL_ROWS)]:
            raise ConfigError(f"The row {row.name!r} sets {fixed[0]}, which all rows share. Give it outside the rows.")
        model = _name_model(row.model or models[0])
        if fixed := [key for key in spec.overrides if key.startswith(_OF_ALL_ROWS) and key not in shared_keys]:
            raise ConfigError(f"The recipe of {model} sets {fixed[0]}, which all rows share. Give it outside the rows.")
        words = shared if _find_base(model) in named else general
        _, words = _partition(words, added_keys - list_added_keys(spec))
        found.append(Contender(row.name, model, [*words, *_spell(row.settings)]))
    return found


def _partition(words: Sequence[str], keys: Set[str]) -> tuple[list[str], list[str]]:
    """Return the words that set any of these keys, and the others."""
    matching = [word for word in words if not keys.isdisjoint(parse_overrides([word]))]
    return matching, [word for word in words if word not in matching]


def plan_contenders(
    table: Table, models: Sequence[str], request: TrainingRequest, out: Path, folds: int = 0
) -> list[Contender]:
    """Return the rows with their weights and, if the comparison is planned, with plans for the same time budget.

    A model and those derived from it share one plan. Once any of them has begun, its plan stays in force.
    """
    named = [_find_base(model) for model in models]
    rows = list_contenders(table, models, request.settings)
    unweighted = replace(request, weights=None, source=None)
    requests = [
        replace(request if _find_base(row.model) in named else unweighted, model=row.model, settings=row.settings)
        for row in rows
    ]
    for index, row in enumerate(table.rows):
        if own_weights := row.settings.get(_WEIGHTS):
            requests[index] = replace(requests[index], weights=Path(str(own_weights)).expanduser(), source=None)
    table = replace(table, rows=tuple(map(_drop_weights, table.rows)))
    pattern = "seed*/fold*" if folds else "seed*"
    begun = [next((run.path for run in StoredRun.find(runs_of(out, row.name), pattern)), None) for row in rows]
    if not _is_planned(table, requests, begun):
        if any(each.given.get("train.batch_size") == "auto" and each.model_spec.base for each in requests):
            raise ConfigError("train.batch_size=auto would give a derived model another batch. Give a number.")
        fetched = (Planner(each).settle_without_planning() for each in requests)
        return [replace(row, settled=settled) for row, settled in zip(rows, fetched, strict=True)]
    shaping = [_drop_settings_on_top(each, row) for each, row in zip(requests, table.rows, strict=True)]
    return _share_plans(rows, shaping, begun, folds)


def _drop_weights(row: Row) -> Row:
    return replace(row, settings={key: value for key, value in row.settings.items() if key != _WEIGHTS})


def _share_plans(
    rows: Sequence[Contender], requests: Sequence[TrainingRequest], begun: Sequence[Path | None], folds: int
) -> list[Contender]:
    """Give one plan to the rows of a kind: those with the same base model, weights and settings in their request.

    All kinds of one base model and method get the same clips. A row that has begun keeps its plan, and so leads.
    """
    members = [_describe_member(request) for request in requests]
    requests = [_generalise(request) for request in requests]
    kinds = [
        (_find_base(row.model), str(request.weights), *sorted(request.settings))
        for row, request in zip(rows, requests, strict=True)
    ]
    stored_clips = [_spell_inherited(read_plan(run)) if run else [] for run in begun]
    clips: dict[tuple[str, object], list[str]] = {}
    plans: dict[tuple[str, ...], tuple[list[str], PlanAndWeights]] = {}
    planned = list(rows)
    for place in sorted(range(len(rows)), key=lambda place: (not stored_clips[place], not begun[place])):
        row = rows[place]
        kind = kinds[place]
        request = requests[place]
        family = (_find_base(row.model), request.given.get("train.method") or "")
        if begun[place] or kind not in plans:
            words = ["preset=auto"] if request.weights or not request.wants_plan() else []
            words += [word for word in clips.get(family, ()) if word not in stored_clips[place]]
            relatives = sorted({member for member, other in zip(members, kinds, strict=True) if other == kind})
            model = _choose_planned_model(relatives)
            relatives = [relative for relative in relatives if relative != Relative(model)]
            asked = replace(request, model=model, settings=[*words, *request.settings])
            settled = Planner(asked, begun[place], folds, relatives).settle(searches=True)
            plans.setdefault(kind, (words, settled))
            clips.setdefault(family, _spell_inherited(settled.plan))
        else:
            words, settled = plans[kind]
        _, words = _partition(words, request.model_spec.overrides.keys())
        planned[place] = replace(row, settings=[*words, *row.settings], settled=settled)
    return planned


def _describe_member(request: TrainingRequest) -> Relative:
    """Return what tells a row from the others that share its plan."""
    added_words, _ = _partition(request.settings, list_added_keys(request.model_spec))
    return Relative(str(request.model), tuple(added_words))


def _generalise(request: TrainingRequest) -> TrainingRequest:
    """Return a request in the settings of the base model: the recipe of a derived one counts as a row's own."""
    added_keys = list_added_keys(request.model_spec)
    recipe = {
        key: value
        for key, value in request.given.items()
        if key not in request.user.values and not key.startswith(_ON_TOP_OF_A_PLAN)
    }
    _, words = _partition(request.settings, added_keys)
    return replace(request, settings=[*_spell(recipe), *words])


def _choose_planned_model(members: Sequence[Relative]) -> str:
    """Return the model for which a shared plan is made. That plan must not rely on the recipe of any one row."""
    first = members[0]
    has_own_settings = first.settings or registry().get(ModelSpec, first.model).overrides
    return _find_base(first.model) if has_own_settings else first.model


def _spell_inherited(plan: Plan | None) -> list[str]:
    choices = plan.choices if plan else ()
    return _spell({key: value for choice in choices for key, value in choice.settings.items() if key in _INHERITED})


def _drop_settings_on_top(request: TrainingRequest, row: Row) -> TrainingRequest:
    """Return what a row's plan is made for: the settings of all rows, and those of its own that shape a plan."""
    own = {key: value for key, value in row.settings.items() if not key.startswith(_ON_TOP_OF_A_PLAN)}
    return replace(request, settings=[*_list_shared_settings(request, row), *_spell(own)])


def _list_shared_settings(request: TrainingRequest, row: Row) -> Sequence[str]:
    """Return the settings of a row's request without the row's own, which come last."""
    return request.settings[: len(request.settings) - len(row.settings)]


def _is_planned(table: Table, requests: Sequence[TrainingRequest], begun: Sequence[Path | None]) -> bool:
    """Whether all rows get a plan, or none. A method asks for one, and a row's own settings never prevent it."""
    records = [StoredRun(run).training_record for run in begun if run is not None]
    if "preset" not in requests[0].given and any(record and not record.get("plan") for record in records):
        return False
    if any(each.given.get("train.method") and each.wants_plan() for each in requests):
        return True
    return all(
        replace(each, settings=_list_shared_settings(each, row)).wants_plan()
        for row, each in zip(table.rows, requests, strict=True)
    )


def _find_base(model: str) -> str:
    """Return the name of the model from which one is derived; for any other, its own."""
    return _name_model(registry().get(ModelSpec, model).base or model)


def _name_model(model: str) -> str:
    return registry().name_of("model", TrainingRequest(model=model).model_spec)


def _spell(settings: Settings) -> list[str]:
    return [as_word(key, value) for key, value in settings.items()]
