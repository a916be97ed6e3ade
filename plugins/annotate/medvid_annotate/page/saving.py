"""What the page says about the data set when it is saved."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from medvid.formatting import counted
from medvid_annotate.plan import Plan
from medvid_annotate.project import Project
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, few, quoted


def save_data_set(project: Project, plans: Mapping[str, Plan], stale: Sequence[str]) -> dict[str, str]:
    """Write the review list, and return what the data set holds and the command that trains on it.

    Args:
        project: the output folder.
        plans: that of each video on the page, by its name.
        stale: the videos whose latest marks have not been followed.

    Raises:
        DataError: no frame has a mask.
    """
    cases: dict[str, Case] = {}
    for name in plans:
        with suppress(DataError):  # the data set leaves this video out
            cases[name] = project.folder.with_masks(name, project.videos[name].case)
    if not cases:
        raise DataError("No frame has a mask to train on yet. Mark an object, and follow it through its video.")
    project.write_review()
    by_model = sum(len(case.model_labelled) for case in cases.values())
    drawn = sum(case.mask_count for case in cases.values()) - by_model
    lines = [f"{counted(len(cases), 'video')}: {drawn} drawn and {counted(by_model, 'model-labelled frame')}."]
    if stale:
        lines.append(f"Your latest marks have not been followed in {few(stale)}. Follow them before you train.")
    lines += _describe_gaps(project.classes, cases, plans)
    return {"summary": "\n".join(lines), "command": f"medvid-run --model vivim --data {quoted(project.out)}"}


def _describe_gaps(classes: Sequence[str], cases: Mapping[str, Case], plans: Mapping[str, Plan]) -> Iterator[str]:
    """Yield a line for each class that nobody has looked for, and for the frames that cannot be scored."""
    stated = {name: plans[name].stated for name in cases}
    for label, class_name in enumerate(classes, 1):
        lacking = [name for name, case in cases.items() if label in case.unknown_classes and label not in stated[name]]
        if lacking:
            yield (
                f"Nobody has looked for {class_name} in {few(lacking)}, so it is neither learnt nor scored there. "
                'Mark it, or choose "Nothing here".'
            )
    partly_drawn = [
        f"{name} frame {frame}"
        for name, case in cases.items()
        for frame, keyframe in plans[name].keyframes.items()
        if keyframe.settled and frame in case.model_labelled
    ]
    if partly_drawn:
        yield f"A partly drawn frame counts as model-labelled until you accept it: {few(partly_drawn)}."
    if undrawn := [name for name, case in cases.items() if len(case.model_labelled) == case.mask_count]:
        yield f"Validation and test score drawn frames only: accept or correct some in {few(undrawn)}."
