"""Transfer learning: copy the weights of a trained network into one with other classes or another task.

No architecture has to declare its output layers. They are found by building the network again with one more class:
whatever has grown belongs to the classes, either an axis of a tensor, or a list with one module for each class.

For example, going from the classes ``[background, ventricle]`` to ``[background, atrium, ventricle]`` copies all shared
layers, and rows 0 and 1 of the last layer into rows 0 and 2. Row 1, for the new class, keeps its initial values.

*Old* refers to the trained network, and *new* to the one that receives its weights. The *slot* of a class is the part
of the state dict that belongs to this class alone, such as row 2 of the last layer's weight and entry 2 of its bias.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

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
    """Return whether each new class matches the old one at its position, or none matches any."""
    old_name_by_new = match_classes(new, old)
    new_names = task_of(new).classes(new) or new.classes  # a regression has no classes, only the names of its targets
    if not any(name in old_name_by_new for name in new_names):
        return True
    return [old_name_by_new.get(name) for name in new.classes] == list(old.classes)


def match_classes(new: OutputSpec, old: OutputSpec) -> dict[str, str]:
    """Map the class names of a new output to those of an old one. The background of masks may have any name."""
    task = task_of(new)
    if task.belongs_to == "pixel" and min(len(new.classes), len(old.classes)) > 1:
        return {new.classes[0]: old.classes[0], **match_names(new.classes[1:], old.classes[1:])}
    return match_names(new.classes, old.classes, numbers=task.numeric)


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
    transfer = _ClassTransfer(trained, model)
    class_clauses = []
    for output in get_model_info(model).outputs:
        copied_classes, new_classes = transfer.copy_output(output)
        if copied_classes:
            class_clauses.append(f"the weights for {join_truncated(copied_classes)}")
        if new_classes:
            class_clauses.append(f"new: {join_truncated(new_classes)}")

    shared_tensors = transfer.find_shared_tensors()
    model.load_state_dict({**transfer.initial_state, **shared_tensors, **transfer.class_tensors})
    shared_fraction = _count_values(shared_tensors) / _count_values(transfer.initial_state)
    shared_clause = f"the layers that all classes share ({100 * shared_fraction:.1f} % of the network)"
    return TransferReport(source="", loaded=tuple(shared_tensors), summary="; ".join([shared_clause, *class_clauses]))


def _count_values(state: StateDict) -> int:
    return sum(tensor.numel() for tensor in state.values())


class _ClassTransfer:
    """Collects the weights of the new network, output by output, without changing either network.

    Attributes:
        initial_state: the state dict of the new network before the transfer.
        class_tensors: copies of its class-specific tensors, into which the weights of matching classes are written.
    """

    def __init__(self, old_network: nn.Module, new_network: nn.Module) -> None:
        self._old_network = old_network
        self._new_network = new_network
        self._old_state = old_network.state_dict()
        self._moved_heads: dict[str, Tensor] = {}  # the old heads, under the keys that they have in the new network
        self.initial_state = new_network.state_dict()
        self.class_tensors: dict[str, Tensor] = {}

    def copy_output(self, output: OutputSpec) -> tuple[list[str], list[str]]:
        """Collect the weights for an output of the new network. Return the classes that were copied, and the rest."""
        slots = _find_class_slots(self._new_network, output)
        for key in slots.keys - self.class_tensors.keys():
            self.class_tensors[key] = self.initial_state[key].clone()

        new_outputs = get_model_info(self._new_network).outputs
        old_outputs = get_model_info(self._old_network).outputs
        copied_classes = []
        for old_output in _find_counterparts(output, new_outputs, old_outputs):
            old_slots = _find_class_slots(self._old_network, old_output)
            self._moved_heads |= _move_head(self._old_state, old_slots.keys, slots.keys)
            # The names of slots need not be class names: an ordinal output has one for each threshold between grades.
            old_name_by_new = match_names(slots.names, old_slots.names) | match_classes(output, old_output)
            copied_classes += self._copy_slots(slots, old_slots, old_name_by_new)
        return copied_classes, [name for name in slots.names if name not in copied_classes]

    def _copy_slots(self, slots: _ClassSlots, old_slots: _ClassSlots, old_name_by_new: Mapping[str, str]) -> list[str]:
        """Copy each old slot into the new one that it matches, if their shapes agree. Return the names of those."""
        copied_names = []
        for name, old_name in old_name_by_new.items():
            targets = list(slots.select(self.class_tensors, name))
            sources = list(old_slots.select(self._old_state, old_name))
            if _have_same_shapes(targets, sources):
                copied_names.append(name)
                for target, source in zip(targets, sources, strict=True):
                    target.copy_(source)
        return copied_names

    def find_shared_tensors(self) -> dict[str, Tensor]:
        """Return the old tensors that belong to no class and fit the new network. Call it after all `copy_output`."""
        old_tensors = {**self._old_state, **self._moved_heads}
        return {
            key: old_tensors[key]
            for key, initial in self.initial_state.items()
            if key not in self.class_tensors and key in old_tensors and old_tensors[key].shape == initial.shape
        }


def _have_same_shapes(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> bool:
    """Return whether there are tensors to copy, and each has the shape of its counterpart."""
    return bool(targets) and [target.shape for target in targets] == [source.shape for source in sources]


def _find_counterparts(
    output: OutputSpec, new_outputs: Sequence[OutputSpec], old_outputs: Sequence[OutputSpec]
) -> list[OutputSpec]:
    """Return the old outputs from which ``output`` can take weights. Of those with the same task, these are:

    1. the one with a matching name;
    2. else the only one;
    3. else, for a regression, all that share a target with ``output``.
    """
    candidates = {old.name: old for old in old_outputs if old.task == output.task}
    is_regression = task_of(output).numeric
    old_name_by_new = match_names([new.name for new in new_outputs], list(candidates), numbers=is_regression)
    if old_name := old_name_by_new.get(output.name):
        return [candidates[old_name]]
    if len(candidates) == 1:
        return list(candidates.values())
    if is_regression:
        return [old for old in candidates.values() if match_classes(output, old)]
    return []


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


class _SlotEntry(NamedTuple):
    """A tensor that holds weights of a class: at the class's index on ``class_axis``, or all of it if that is None."""

    key: str
    class_axis: int | None


@dataclass(frozen=True)
class _ClassSlots:
    """Where the state dict of a network holds the class-specific weights of an output.

    Attributes:
        keys: all keys whose tensors depend on the number of classes, even those that cannot be divided by class.
        entries_by_class: the slot of each class, in the order of the classes.
    """

    keys: set[str]
    entries_by_class: dict[str, list[_SlotEntry]]

    @property
    def names(self) -> list[str]:
        """The names of the slots, in order."""
        return list(self.entries_by_class)

    def select(self, state: StateDict, name: str) -> Iterator[Tensor]:
        """Yield views of the weights of a class; none for an unknown one."""
        for key, class_axis in self.entries_by_class.get(name, ()):
            yield state[key] if class_axis is None else state[key].select(class_axis, self.names.index(name))


def _find_class_slots(model: nn.Module, output: OutputSpec) -> _ClassSlots:
    """Locate an output's class-specific weights, by comparing the network with one that has an additional class."""
    state = model.state_dict()
    task = task_of(output)
    predicts_points = task.located  # a point has one slot, but a label for each coordinate
    names = output.classes if predicts_points else task.labels(output)
    num_classes = len(names)
    slots = _ClassSlots(keys=set(), entries_by_class={name: [] for name in names})
    for key, grown_tensor in _build_with_extra_class(model, output).state_dict().items():
        if key not in state:
            # Each class has its own module. With three classes, heads.3.weight reveals heads.0.weight and so on.
            for class_index, name in enumerate(names):
                class_key = key.replace(f".{num_classes}.", f".{class_index}.", 1)
                if class_key in state:
                    slots.keys.add(class_key)
                    slots.entries_by_class[name].append(_SlotEntry(class_key, class_axis=None))
            continue

        shape = state[key].shape
        grown_axes = [axis for axis, length in enumerate(shape) if length != grown_tensor.shape[axis]]
        if grown_axes:
            slots.keys.add(key)
        has_one_row_per_class = len(grown_axes) == 1 and shape[grown_axes[0]] == num_classes
        if has_one_row_per_class:
            for name in names:
                slots.entries_by_class[name].append(_SlotEntry(key, class_axis=grown_axes[0]))
    return slots


def _build_with_extra_class(model: nn.Module, output: OutputSpec) -> nn.Module:
    """Build the same network with one more class in ``output``."""
    info = get_model_info(model)
    grown_output = replace(output, classes=(*output.classes, "one more"), center=(), scale=())
    try:
        return build_for_outputs(info, [grown_output if other is output else other for other in info.outputs])
    except ConfigError as error:
        raise ConfigError(f"This network cannot be built for other classes, so it cannot learn them. {error}") from None
