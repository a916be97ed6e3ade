"""Build everything the training loop works with, and write the first record."""

from __future__ import annotations

import copy
import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from medvid.cohort._omitted import choose_omitted
from medvid.cohort._partial import mark_unknown_classes
from medvid.cohort._unlabelled import add_unlabelled, count_patients
from medvid.cohort.drawn import count_masks
from medvid.cohort.fingerprints import fingerprint, fingerprint_test, recordings
from medvid.cohort.index import check_processes_have_same_data, index_data, open_data
from medvid.cohort.memory import Memory
from medvid.cohort.preparation import prepare_index
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.evaluation._pointing import pointing_of
from medvid.hub.runs import warn_if_unfinished
from medvid.media.fan import check_fans
from medvid.own.functions import FunctionLoss
from medvid.settings._method import describe_method, summarise_method
from medvid.system import devices
from medvid.system._compiling import announce_first_call
from medvid.system._signals import StopRequest
from medvid.system.environment import describe_environment, get_command_line, now
from medvid.system.nvidia import card_lines
from medvid.training._checkpoint import load_training
from medvid.training._description import model_info
from medvid.training._dividing import BatchDivider
from medvid.training._frozen import record_frozen_parts
from medvid.training._loss_module import describe_loss_parameters, place_loss
from medvid.training._pace import PaceWatcher
from medvid.training._partial_loss import MarginalLoss
from medvid.training._precision import check_precision
from medvid.training._stages import Stages
from medvid.training._trial import try_own_code
from medvid.training.advice import on_data, on_training
from medvid.training.header import say_header, say_import
from medvid.training.inputs import epoch_items, plan_model, plan_reading
from medvid.training.optimizer import build_optimizer, freeze
from medvid.training.pretrained import OWN_WEIGHTS, base_of, fits_anew, initial_network
from medvid.training.start import Start
from medvid_core.config.resolved import ResolvedConfig
from medvid_core.config.settings import RunConfig
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.parts import Data
from medvid_core.data.sampling import ClipItem
from medvid_core.data.sharing import collector_paused
from medvid_core.errors import CheckpointError, ConfigError, did_you_mean
from medvid_core.evaluation.scoring import Scorer, build_metrics
from medvid_core.io import checkpoint
from medvid_core.io.json import restored
from medvid_core.losses.base import Loss, build_loss, segmentation_output
from medvid_core.models.build import Base, build_model
from medvid_core.models.info import OF_ANSWERS, ModelInfo
from medvid_core.plugins import Observers, Registry
from medvid_core.runs.record import Run
from medvid_core.runs.stored import FORMAT, StoredRun, initial_weights
from medvid_core.runtime.processes import Accelerator
from medvid_core.runtime.progress import Progress
from medvid_core.specs import TrackerSpec, check_tasks, resolve
from medvid_core.training.session import Session, State, Strategy
from medvid_core.weights import ImportReport


def chosen_trackers(config: RunConfig, registry: Registry) -> dict[str, object]:
    """Build the trackers that ``train.trackers`` names, keyed by the names used to report their failures.

    Raises:
        PluginError: no plugin offers one. ConfigError: something a tracker needs is not installed.
    """
    found = {}
    for name in config.train.trackers:
        spec = registry.get(TrackerSpec, name)
        found[f"{registry.find('tracker', name).distribution}:{spec.name}"] = resolve(spec.build)(config)
    return found


def check_data(composed: ResolvedConfig, plugins: Registry) -> ModelInfo:
    """Return the model for settings and data; refuse early what would otherwise fail hours later.

    Raises:
        MedvidError: see `open_data` and `model_info`. DataError: a fan mask does not fit its video.
    """
    data = open_data(composed)
    check_fans([case for cases in data.splits.values() for case in cases], composed.config.clip.fan_crop)
    info = model_info(composed, plugins, data.index.outputs, data.splits["train"])
    build_model(info)  # what it needs may not be installed
    return info


def open_session(start: Start) -> Session:
    """Build everything the loop needs, and write the first record."""
    session = build_session(start)
    accelerator, stages = session.accelerator, Stages(session)
    session.strategy = start.registry.manager.hook.medvid_strategy(session=session) or Strategy(session)
    recorded = None if start.past is None else StoredRun(start.directory).training_record.get("batch_size")
    size = recorded or session.strategy.choose_batch_size()
    session.batches = session.plan_batches(size, accelerator.process_index, accelerator.num_processes)
    session.method = start.registry.manager.hook.medvid_method(session=session) or session.method
    session.optimizer.zero_grad()  # the search for a batch size leaves gradients in a loss that cannot be copied
    session.notes += on_training(session, start)
    if start.past is None:
        session.notes += [*describe_loss_parameters(session.loss), *try_own_code(session)]
    if unknown := {case.case_id: case.unknown_classes for case in session.data.splits["train"] if case.unknown_classes}:
        session.loss = MarginalLoss(session.loss, segmentation_output(session.info.outputs).name, unknown)
    session.notes += warn_if_unfinished(start.weights and StoredRun.of_model(start.weights).path)
    # everything that can be refused has been refused by now: a retry with the same --out finds no half-made run
    if start.past is not None:
        _load_state(session)
    _write_start(session, new=start.past is None)
    if start.past is None:
        record_frozen_parts(session)
    if session.begun is not None:
        say_import(session.progress, session.begun, is_published=bool(start.source))
    session.completion = start.registry.manager.hook.medvid_completion(session=session) or session.completion
    if start.past is None:
        _prepare_completion(session, start)
    if session.base is not None:
        session.run.update(base=dataclasses.asdict(session.base))
    for line in session.notes:
        session.note(line)
    session.fit_into_memory = announce_first_call(BatchDivider(session, is_new=start.past is None), session.progress)
    accelerator.wait_for_everyone()
    session.model = stages.prepare_network()
    if accelerator.num_processes > 1:
        for weight in session.network.parameters():
            if type(weight) is nn.Parameter and weight.requires_grad and 1 in weight.shape:  # shards have another type
                weight.register_post_accumulate_grad_hook(_match_strides)  # type: ignore[no-untyped-call]
    if session.state.scaler and accelerator.scaler is not None:
        accelerator.scaler.load_state_dict(session.state.scaler)
    return session


def _prepare_completion(session: Session, start: Start) -> None:
    """Record what a new run will fit again after training, and which weights it will keep."""
    is_given = start.composed.origins["train.lesion_threshold"] != "default"
    may_fit_threshold = session.config.train.lesion_threshold is None or not is_given
    if may_fit_threshold and (lesions := getattr(session.begun, "lesions", None)):
        session.run.update(earlier_lesions=lesions)
    if fits_anew(start.composed, session.begun):
        session.run.update(fits_anew=True)
    elif start.weights and session.config.train.max_steps == 0:
        earlier = StoredRun.of_model(start.weights).training_record
        remarks = {key: earlier[key] for key in ("caveat", "fitted_on_validation") if key in earlier}
        session.run.update(inherits=True, **remarks)
        for fit in getattr(session.begun, "lost_fits", ()):
            session.notes.append(f"not taken from --weights, since your classes or settings differ: the {fit}")
    if session.completion.judges_network and session.config.train.patience:
        session.notes.append("with train.patience, the patients who judge the network also choose it, and flatter it")
    elif session.completion.judges_network:
        session.run.update(keeps_last=True)
        session.notes.append("the last weights are kept, so that the validation patients can judge the network fairly")


def _match_strides(weight: nn.Parameter) -> None:
    """Give a gradient its weight's strides on axes of length 1. They mean nothing, but DDP warns if they differ."""
    if weight.grad is not None and not weight.grad.is_sparse:
        strides = [(weight if size == 1 else weight.grad).stride(axis) for axis, size in enumerate(weight.shape)]
        weight.grad = weight.grad.as_strided(weight.shape, strides)


def build_session(start: Start) -> Session:
    """Open the data and build the network; nothing is written to the run's directory."""
    config, registry = start.composed.config, start.registry
    if config.evaluate.map:
        raise ConfigError("evaluate.map has no effect on training. Give it to medvid-run evaluate afterwards.")
    accelerator = devices.create_accelerator(config.train.precision)
    on_precision = check_precision(start, accelerator.device)
    trackers = chosen_trackers(config, registry)
    if start.past is None and start.composed.plan and (expected := start.composed.plan.timings.get("expected")):
        trackers["medvid:pace"] = PaceWatcher(expected, lambda line: session.note(line))
    progress = Progress(enabled=accelerator.is_main_process)
    data, built, prepared = _open(start, accelerator, progress)
    if config.train.unlabelled or (config.train.unlabelled is None and config.train.unlabelled_data):
        data = add_unlabelled(start.composed, data)
    if names := config.train.partial_classes:
        splits = {part: mark_unknown_classes(cases, built.info.outputs, names) for part, cases in data.splits.items()}
        data = dataclasses.replace(data, splits=splits)
    data, changes = (data, []) if start.past is None else start.past.restore_data(start.past.restore_unlabelled(data))
    session = Session(
        **vars(dataclasses.replace(built, scorer=dataclasses.replace(built.scorer, watch=progress.frames))),
        composed=start.composed,
        registry=registry,
        accelerator=accelerator,
        run=Run(start.directory, main=accelerator.is_main_process),
        data=data,
        items=_items(start, data, built.info),
        observers=Observers(registry, enabled=False),
        progress=progress,
        prepared=prepared,
        notes=[*on_precision, *changes],
    )
    session.stop = StopRequest()
    if accelerator.is_main_process:
        offered = registry.manager.hook.medvid_observer(session=session)
        trackers |= {f"{type(each).__module__}:{number}": each for number, each in enumerate(offered)}
        session.observers = Observers(registry, trackers)
    return session


def _open(start: Start, accelerator: Accelerator, progress: Progress) -> tuple[Data, _Built, Mapping[str, Any]]:
    """Open the data, build the network, and prepare the videos if it asks for that."""
    composed, parts = start.composed, start.past.parts if start.past is not None else None
    index = index_data(composed)
    check_processes_have_same_data(accelerator, index.cases)
    data = open_data(composed, index if start.past is None else start.past.restore_index(index), recorded=parts)
    info = _info(start, data)
    omitted = start.past.omitted if start.past and parts else choose_omitted(data.splits, composed.config, info.outputs)
    clips, preparation = plan_reading(composed, info, data, start.registry)
    built = _build(start, accelerator, info, clips, data.index.cases)
    if preparation is None:
        return dataclasses.replace(data, omitted=omitted), built, {}
    # this may take hours: everything that can be refused without it has been refused
    index, found = prepare_index(data.index, composed, preparation, accelerator, progress, omitted)
    raw = {case.case_id: case for case in data.index.cases if case.case_id in omitted}
    data = dataclasses.replace(open_data(composed, index, {**raw, **found.cases}, parts), omitted=omitted)
    left = _info(start, data)
    if left.outputs != info.outputs:  # numbers are standardised over the training cases; some were left out
        built = _build(start, accelerator, left, clips, data.index.cases)
    return data, built, found.record


def _items(start: Start, data: Data, info: ModelInfo) -> Sequence[ClipItem]:
    """Return the clips of an epoch."""
    items = epoch_items(start.composed, data.splits["train"], info, data.absent, data.omitted)
    if start.past is not None:
        start.past.check_items(items, data.splits["train"])
    return items


def _info(start: Start, data: Data) -> ModelInfo:
    """Describe the model; a resumed run keeps the outputs and the way of reading that it began with."""
    info = plan_model(start.composed, data, start.registry)
    if start.composed.config.clip.adapt is not False:
        if start.weights and start.source is None and (header := checkpoint.peek(start.weights)).get("model"):
            info = dataclasses.replace(info, form=ModelInfo.from_header(header).form)
        reading = start.registry.manager.hook.medvid_reading(model=info, videos=data.index.cases)
        info = dataclasses.replace(info, form=reading or {})
    return info if start.past is None else start.past.restore_model_info(info)


@dataclass(frozen=True)
class _Built:
    """Everything built from a model and its settings, whatever the videos contain."""

    network: nn.Module
    info: ModelInfo
    clips: ClipPlan
    begun: ImportReport | None
    base: Base | None
    backend: dict[str, str] | None
    average: nn.Module | None
    optimizer: torch.optim.Optimizer
    loss: Loss
    loss_module: nn.Module | None
    scorer: Scorer


def _build(
    start: Start,
    accelerator: Accelerator,
    info: ModelInfo,
    clips: ClipPlan,
    cases: Sequence[Case],
    is_trial: bool = False,
) -> _Built:
    """Build the network, and everything that trains and scores it."""
    composed, config = start.composed, start.composed.config
    model, info, begun = initial_network(start, info)
    layers = [name for name, _ in model.named_modules()]
    if (layer := config.study.features) not in layers:
        raise ConfigError(f"study.features={layer}: the model has no such layer.{did_you_mean(layer, layers)}")
    if hasattr(model, "revise_answers") and config.clip.blend != "mean":
        raise ConfigError("This network follows whole recordings, and has no windows to centre. Set clip.blend=mean.")
    freeze(model, composed.model, config.train.trainable)
    check_tasks(composed.loss, info.outputs)
    spec = dataclasses.replace(info.clip, streams=clips.spec.streams)
    learnt = dataclasses.replace(clips, spec=spec, feature_precision=config.train.feature_precision)
    loss = build_loss(composed.loss, config.loss.config, info.outputs)
    if is_trial and isinstance(loss, FunctionLoss):
        loss = loss.copy()
    loss_module = place_loss(loss, accelerator, config, is_shared=not is_trial)
    # the factors of a short run may name layers that the user has left out
    optional = composed.method.short.settings.get("optimizer.lr_scale", ()) if composed.method else ()
    is_selection = config.train.trainable != "all"
    return _Built(
        network=model,
        info=info,
        clips=learnt,
        begun=begun,
        base=base_of(start, model, begun),
        backend=devices.choose_backends(model, accelerator.device, config.train.precision),
        average=copy.deepcopy(model).eval().requires_grad_(False).to(accelerator.device) if config.train.ema else None,
        optimizer=build_optimizer(config.optimizer, model, loss_module, is_selection=is_selection, optional=optional),
        loss=loss,
        loss_module=loss_module,
        scorer=Scorer(
            info.outputs,
            build_metrics(start.registry, config.metrics, info.outputs, cases),
            dataclasses.replace(clips, spec=info.clip),
            config.evaluate,
            accelerator.device,
            pointing_of(composed.model, config.evaluate),
        ),
    )


def _load_state(session: Session) -> None:
    run = session.run
    path = run.directory / StoredRun.LAST
    run.record = run.stored.training_record
    processes = session.accelerator.num_processes
    before = run.record.get("hardware", {}).get("processes", processes)
    if before != processes:
        session.progress.say(
            f"The run had {before} process(es) and continues with {processes}: equal, but not bit for bit."
        )
    if not path.exists():
        if session.info.weights.get("name", OWN_WEIGHTS) != OWN_WEIGHTS and not session.info.config.get("weights"):
            raise CheckpointError(
                f"{run.directory} holds no checkpoint, so it would restart from random weights instead of "
                f"{session.info.weights['name']}. Start a new run with the command in its {StoredRun.RECORD}."
            )
        run.forget_after(0)
        return  # killed before its first checkpoint: it restarts, with the same result
    values = load_training(path, session.network, session.optimizer, session.average, session.loss_module)
    try:
        session.state = restored(State, values)
    except TypeError as error:
        raise CheckpointError(f"{path} is damaged or of another version: {error}.") from error
    run.forget_after(session.state.step)


@collector_paused()
def _write_start(session: Session, new: bool) -> None:
    """Write configuration, splits and the record, and show the header."""
    run, config, data = session.run, session.config, session.data
    parts = {part: [case.case_id for case in cases] for part, cases in data.splits.items()}
    unlabelled = {"unlabelled": [case.case_id for case in data.unlabelled]} if data.unlabelled else {}
    omitted = {part: len(data.omitted.intersection(ids)) for part, ids in parts.items()} if data.omitted else {}
    others = unlabelled | ({"omitted": sorted(data.omitted)} if omitted else {})
    run.begin(config.to_yaml(), parts | others, _identities(session), new)
    parameters = list(session.network.parameters())
    by_model, masks = count_masks(data.splits["train"])
    method = run.record.get("method") or describe_method(session.composed)
    variant = summarise_method(method) if method else session.info.variant
    run.update(
        format=FORMAT,
        status="running",
        directory=str(run.directory),
        preset=config.preset,
        **({"form": session.info.form} if session.info.form else {}),
        **{name: True for name in OF_ANSWERS if getattr(session.info, name)},
        seed=config.seed,
        precision=config.train.precision,
        batch_size=session.batches.batch_size,
        started=run.record.get("started", now()),
        model={
            "name": session.info.name,
            "version": session.info.version,
            "parameters": sum(p.numel() for p in parameters),
            "trained_parameters": sum(p.numel() for p in parameters if p.requires_grad),
            "trainable": session.config.train.trainable,
            **({"variant": variant} if variant else {}),
        },
        **({"method": method} if method else {}),
        dataset={
            "name": config.dataset.name,
            "root": config.data_root,
            "synthetic": data.index.synthetic,
            "cases": {part: len(cases) for part, cases in data.splits.items()},
            **({"omitted": omitted} if omitted else {}),
            "classes": list(session.info.outputs[0].classes),
            "outputs": [output.to_dict() for output in session.info.outputs],
            # a resumed run does not look at masks again
            "skipped": {**(run.record.get("dataset") or {}).get("skipped", {}), **data.index.skipped},
            "fingerprint": data.fingerprint or fingerprint(data.index),
            "recordings": recordings(data.index),
            "test_fingerprint": run.record.get("dataset", {}).get("test_fingerprint")
            or fingerprint_test(data, session.info.outputs),
            **({"training_masks": {"all": masks, "model_labelled": by_model}} if by_model else {}),
            **({"unlabelled": count_patients(data)} if data.unlabelled else {}),
        },
        key_fingerprint="" if data.index.synthetic else key_fingerprint(),
        weights=initial_weights(session.info.weights, run.record),
        scan=session.backend,
        preprocess=session.prepared,
        metrics={metric.name: session.higher_is_better(metric.name) for metric in session.scorer.metrics},
        **describe_environment(session.registry, session.accelerator.device, session.accelerator.num_processes),
        # a resumed run keeps the command that began it
        command=run.record.get("command", get_command_line()),
        plan=run.record.get("plan", session.composed.plan and session.composed.plan.to_dict()),
        origins=run.record.get("origins", session.composed.origins),
        notes=run.record["notes"] if "notes" in run.record else on_data(session),
    )
    say_header(session.progress, run.record)
    for line in card_lines(session.accelerator.device):
        session.progress.say(line)
    if session.state.step:
        session.progress.say(f"resumes  at step {session.state.step}")


def _identities(session: Session) -> Iterator[str]:
    """Yield the JSON of what the run needs to recognise its cases later."""
    splits = session.data.splits
    clips = Counter(splits["train"][item.case].case_id for item in session.items)
    cases = [case for part in splits.values() for case in part]
    if session.data.unlabelled:
        trained = {case.case_id for case in splits["train"]}
        cases += [case for case in session.data.unlabelled if case.case_id not in trained]
    yield from Memory.json_of(cases, clips, session.data.index.synthetic)
