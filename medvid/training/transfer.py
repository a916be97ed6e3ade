"""Transfer learning: copy the weights of a trained network into one with other classes or another task.

No architecture has to declare its output layers. They are found by building the network again with one more class:
whatever has grown belongs to the classes, either an axis of a tensor, or a list with one module for each class.

For example, going from the classes ``[background, ventricle]`` to ``[background, atrium, ventricle]`` copies all shared
layers, and rows 0 and 1 of the last layer into rows 0 and 2. Row 1, for the new class, keeps its initial values.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from medvid.measuring.names import match_names
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.models.build import build_model, get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.weights import ImportReport

StateDict = Mapping[str, Tensor]


@dataclass(frozen=True, kw_only=True)
class TransferReport(ImportReport):
    """The report on the weights that a network has taken from a model file of medvid.

    Attributes:
        summary: a description for the run's header.
        is_complete: whether the file was loaded as it is, without any change of outputs.
        lost_fits: descriptions of the file's post-training fits that no longer apply.
        lesions: the file's lesion threshold and level, if the network is fine-tuned.
    """

    summary: str
    is_complete: bool = False
    lost_fits: tuple[str, ...] = ()
    lesions: Mapping[str, float] | None = None

    def text(self) -> str:
        """Return the line of the run's header."""
        return f"kept     {self.summary}"


def are_outputs_equivalent(new_outputs: Sequence[OutputSpec], old_outputs: Sequence[OutputSpec]) -> bool:
    """Return whether outputs have the same classes in the same order, or differ only by renaming all of them.

    An example of the latter is ``foreground`` and ``lesion``.
    """
    return len(new_outputs) == len(old_outputs) and all(
        (new.name, new.task, len(new.classes)) == (old.name, old.task, len(old.classes))
        and _keeps_class_order(new, old)
        for new, old in zip(new_outputs, old_outputs, strict=True)
    )


def _keeps_class_order(new: OutputSpec, old: OutputSpec) -> bool:
    matched = match_classes(new, old)
    are_all_new = matched.keys().isdisjoint(task_of(new).classes(new) or new.classes)
    return are_all_new or list(map(matched.get, new.classes)) == list(old.classes)


def match_classes(new: OutputSpec, old: OutputSpec) -> dict[str, str]:
    """Map the class names of a new output to those of an old one. The background of masks may have any name."""
    task = task_of(new)
    if task.belongs_to == "pixel" and min(len(new.classes), len(old.classes)) > 1:
        return {new.classes[0]: old.classes[0], **match_names(new.classes[1:], old.classes[1:])}
    return match_names(new.classes, old.classes, task.numeric)


def build_for_outputs(info: ModelInfo, outputs: Sequence[OutputSpec]) -> nn.Module:
    """Build the same network for other outputs, without advancing the global random generator."""
    with torch.random.fork_rng(devices=()):
        return build_model(replace(info, outputs=tuple(outputs)))


def transfer_weights(trained: nn.Module, model: nn.Module) -> TransferReport:
    """Copy all weights that two networks have in common. Class-specific ones are copied where the class names match.

    Raises:
        ConfigError: the network cannot be built for other classes.
    """
    new_outputs = get_model_info(model).outputs
    old_outputs = get_model_info(trained).outputs
    state = trained.state_dict()
    old_names = match_names([output.name for output in new_outputs], [output.name for output in old_outputs])
    renamed_outputs = [replace(output, name=old_names.get(output.name, output.name)) for output in new_outputs]
    if are_outputs_equivalent(renamed_outputs, old_outputs) and state.keys() == model.state_dict().keys():
        model.load_state_dict(state)
        return TransferReport(source="", loaded=tuple(state), summary="all weights")
    try:
        return _transfer_by_class(trained, model)
    except ConfigError as error:
        raise ConfigError(
            f"The weights are for {_format_outputs(old_outputs)}, but the data have {_format_outputs(new_outputs)}. "
            f"If these are the same classes, list them in the order of the weights. {error}"
        ) from None


def _format_outputs(outputs: Sequence[OutputSpec]) -> str:
    return "; ".join(f"{output.name} [{', '.join(output.classes)}]" for output in outputs)


def _transfer_by_class(trained: nn.Module, model: nn.Module) -> TransferReport:
    """Copy the class-independent weights, and those of each matching class. New classes keep their initial weights."""
    old_state = trained.state_dict()
    new_state = model.state_dict()
    class_tensors: dict[str, Tensor] = {}  # the new network's class-specific tensors, filled in class by class
    old_tensors = dict(old_state)  # the old tensors, with those of heads also under their new keys
    summary_clauses = []
    for output in get_model_info(model).outputs:
        slots = _find_class_slots(model, output)
        class_tensors |= {key: new_state[key].clone() for key in slots.keys - class_tensors.keys()}
        copied_classes = []
        for old_output in _find_counterparts(output, get_model_info(model).outputs, get_model_info(trained).outputs):
            old_slots = _find_class_slots(trained, old_output)
            old_tensors |= _move_head(old_state, old_slots.keys, slots.keys)
            # Match by the labels of the slots too. These need not be class names: an ordinal output has one slot for
            # each threshold between two grades.
            by_label = match_names(list(slots.entries_by_class), list(old_slots.entries_by_class))
            for name, old_name in (by_label | match_classes(output, old_output)).items():
                targets = list(slots.select(class_tensors, name))
                sources = list(old_slots.select(old_state, old_name))
                if _have_same_shapes(targets, sources):
                    copied_classes.append(name)
                    for target, source in zip(targets, sources, strict=True):
                        target.copy_(source)
        if copied_classes:
            summary_clauses.append(f"the weights for {join_truncated(copied_classes)}")
        if new_classes := [name for name in slots.entries_by_class if name not in copied_classes]:
            summary_clauses.append(f"new: {join_truncated(new_classes)}")
    matching_keys = [key for key in new_state if key in old_tensors and old_tensors[key].shape == new_state[key].shape]
    shared_tensors = {key: old_tensors[key] for key in matching_keys if key not in class_tensors}
    model.load_state_dict({**new_state, **shared_tensors, **class_tensors})
    fraction = sum(new_state[key].numel() for key in shared_tensors) / sum(
        tensor.numel() for tensor in new_state.values()
    )
    summary = "; ".join(
        [f"the layers that all classes share ({100 * fraction:.1f} % of the network)", *summary_clauses]
    )
    return TransferReport(source="", loaded=tuple(shared_tensors), summary=summary)


def _have_same_shapes(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> bool:
    """Return whether there are tensors to copy, and each has the shape of its counterpart."""
    return bool(targets) and [target.shape for target in targets] == [source.shape for source in sources]


def _find_counterparts(
    output: OutputSpec, new_outputs: Sequence[OutputSpec], old_outputs: Sequence[OutputSpec]
) -> list[OutputSpec]:
    """Return the old outputs of the same task from which ``output`` can take weights.

    That is the one with its name, else the only one, else those that share a regression target with it.
    """
    same_task = {old.name: old for old in old_outputs if old.task == output.task}
    is_numeric = task_of(output).numeric
    if name := match_names([new.name for new in new_outputs], list(same_task), is_numeric).get(output.name):
        return [same_task[name]]
    return [old for old in same_task.values() if len(same_task) == 1 or (is_numeric and match_classes(output, old))]


def _move_head(state: StateDict, old_keys: set[str], new_keys: set[str]) -> StateDict:
    """Return the weights of an output's head under its new keys, which contain the output's name or index.

    The head is taken to be the outermost module at which the old and the new keys differ. For example, the keys
    ``heads.0.out.weight`` and ``heads.2.out.weight`` move everything under ``heads.0.`` to ``heads.2.``.
    """
    old_path = min(old_keys, default="").split(".")
    new_path = min(new_keys, default="").split(".")
    for depth in range(1, len(new_path)):
        source = ".".join(old_path[:depth]) + "."
        target = ".".join(new_path[:depth]) + "."
        if source != target:
            return {target + key.removeprefix(source): value for key, value in state.items() if key.startswith(source)}
    return {}


@dataclass(frozen=True)
class _ClassSlots:
    """Where the state dict of a network holds the class-specific weights of an output.

    Attributes:
        keys: all entries that depend on the number of classes.
        entries_by_class: for each class, its entries as (key, class axis). The axis is None if the whole tensor
            belongs to the class.
    """

    keys: set[str]
    entries_by_class: dict[str, list[tuple[str, int | None]]]

    def select(self, state: StateDict, name: str) -> Iterator[Tensor]:
        """Yield views of the weights of a class; none for an unknown one."""
        for key, axis in self.entries_by_class.get(name, ()):
            yield state[key] if axis is None else state[key].select(axis, list(self.entries_by_class).index(name))


def _find_class_slots(model: nn.Module, output: OutputSpec) -> _ClassSlots:
    """Locate an output's class-specific weights, by comparing the network with one that has an additional class."""
    info = get_model_info(model)
    state = model.state_dict()
    task = task_of(output)
    names = output.classes if task.located else task.labels(output)
    larger = replace(output, classes=(*output.classes, "one more"), center=(), scale=())
    try:
        grown = build_for_outputs(info, [larger if other is output else other for other in info.outputs]).state_dict()
    except ConfigError as error:
        raise ConfigError(f"This network cannot be built for other classes, so it cannot learn them. {error}") from None
    slots = _ClassSlots(set(), {name: [] for name in names})
    for key, tensor in grown.items():
        if key not in state:  # a module of the additional class, such as heads.3.weight
            for class_index, name in enumerate(names):
                sibling = key.replace(f".{len(names)}.", f".{class_index}.", 1)
                if sibling in state:
                    slots.keys.add(sibling)
                    slots.entries_by_class[name].append((sibling, None))
        elif axes := [axis for axis, length in enumerate(state[key].shape) if length != tensor.shape[axis]]:
            slots.keys.add(key)
            # It can be copied class by class only if exactly one axis has grown, and that has one entry per class.
            if [state[key].shape[axis] for axis in axes] == [len(names)]:
                for name in names:
                    slots.entries_by_class[name].append((key, axes[0]))
    return slots
