"""Carry the weights of a trained network over to one with other classes or another task.

No architecture has to name its last layers. The network is built once more with one further class, and whatever has
grown belongs to the classes: an axis of a tensor, or a list with a module for each class.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError, few
from medvid_core.models.build import build_model, describe
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.weights import ImportReport

State = Mapping[str, Tensor]


@dataclass(frozen=True, kw_only=True)
class Transfer(ImportReport):
    """What a network has taken from a model file of medvid; ``summary`` says it in words."""

    summary: str
    is_whole: bool = False

    def text(self) -> str:
        """Return the line of the run's header."""
        return f"kept     {self.summary}"


def are_alike(ours: Sequence[OutputSpec], theirs: Sequence[OutputSpec]) -> bool:
    """Whether outputs differ at most in that all their classes have other names, as ``foreground`` and ``lesion``."""
    return len(ours) == len(theirs) and all(
        (new.name, new.task, len(new.classes)) == (old.name, old.task, len(old.classes))
        and (tuple(new.classes) == tuple(old.classes) or not _list_shared_classes(new, old))
        for new, old in zip(ours, theirs, strict=True)
    )


def _list_shared_classes(new: OutputSpec, old: OutputSpec) -> list[str]:
    return [name for name in task_of(new).classes(new) or new.classes if name in old.classes]


def build_for(info: ModelInfo, outputs: Sequence[OutputSpec]) -> nn.Module:
    """Build the same network for other outputs, without drawing from the run's random numbers."""
    with torch.random.fork_rng(devices=()):
        return build_model(replace(info, outputs=tuple(outputs)))


def transfer_weights(trained: nn.Module, model: nn.Module) -> Transfer:
    """Copy all that two networks have in common. Of the weights of classes, those with the same name are copied.

    Raises:
        ConfigError: the network cannot be built for other classes.
    """
    old, new, of_classes, clauses = trained.state_dict(), model.state_dict(), dict[str, Tensor](), []
    for output in describe(model).outputs:
        slots = _find_class_slots(model, output)
        of_classes |= {key: new[key].clone() for key in slots.keys - of_classes.keys()}
        kept = []
        if (before := _find_counterpart(output, describe(trained).outputs)) is not None:
            old_slots = _find_class_slots(trained, before)
            for name in slots.of_class:
                targets, sources = list(slots.select(of_classes, name)), list(old_slots.select(old, name))
                if targets and [each.shape for each in targets] == [each.shape for each in sources]:
                    kept.append(name)
                    for target, source in zip(targets, sources, strict=True):
                        target.copy_(source)
        clauses += [f"the weights for {few(kept)}"] if kept else []
        if fresh := [name for name in slots.of_class if name not in kept]:
            clauses.append(f"new: {few(fresh)}")
    shared = {key: old[key] for key in new if key in old and key not in of_classes and old[key].shape == new[key].shape}
    model.load_state_dict({**new, **shared, **of_classes})
    share = sum(new[key].numel() for key in shared) / sum(each.numel() for each in new.values())
    summary = "; ".join([f"the layers that all classes share ({100 * share:.1f} % of the network)", *clauses])
    return Transfer(source="", loaded=tuple(shared), summary=summary)


def _find_counterpart(output: OutputSpec, trained: Sequence[OutputSpec]) -> OutputSpec | None:
    """Return the trained output with the same task and name, or else the only one with that task."""
    same_task = [each for each in trained if each.task == output.task]
    candidates = [each for each in same_task if each.name == output.name] or same_task
    return candidates[0] if len(candidates) == 1 else None


@dataclass(frozen=True)
class _ClassSlots:
    """Where a network keeps the weights of an output's classes.

    Attributes:
        keys: all entries of its state that depend on the number of classes.
        of_class: for each class, its entries, each with the axis on which the class lies, or None for all of it.
    """

    keys: set[str]
    of_class: dict[str, list[tuple[str, int | None]]]

    def select(self, state: State, name: str) -> Iterator[Tensor]:
        """Yield views of the weights of a class; none for an unknown one."""
        for key, axis in self.of_class.get(name, ()):
            yield state[key] if axis is None else state[key].select(axis, list(self.of_class).index(name))


def _find_class_slots(model: nn.Module, output: OutputSpec) -> _ClassSlots:
    info, state, task = describe(model), model.state_dict(), task_of(output)
    names = output.classes if task.located else task.labels(output)
    larger = replace(output, classes=(*output.classes, "one more"), center=(), scale=())
    try:
        grown = build_for(info, [larger if each is output else each for each in info.outputs]).state_dict()
    except ConfigError as error:
        raise ConfigError(f"This network cannot be built for other classes, so it cannot learn them. {error}") from None
    slots = _ClassSlots(set(), {name: [] for name in names})
    for key, tensor in grown.items():
        if key not in state:  # the further class's own module, such as heads.3.weight
            for number, name in enumerate(names):
                if (sibling := key.replace(f".{len(names)}.", f".{number}.", 1)) in state:
                    slots.keys.add(sibling)
                    slots.of_class[name].append((sibling, None))
        elif axes := [axis for axis, length in enumerate(state[key].shape) if length != tensor.shape[axis]]:
            slots.keys.add(key)
            if [state[key].shape[axis] for axis in axes] == [len(names)]:
                for name in names:
                    slots.of_class[name].append((key, axes[0]))
    return slots
