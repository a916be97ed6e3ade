"""The summary of the data set that the page shows when the user saves."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from medvid.formatting import counted
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.project import Project
from medvid_annotate.reviewing import write_review
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated, shell_quote


def save_data_set(project: Project, plans: Mapping[str, PropagationPlan], stale: Sequence[str]) -> dict[str, str]:
    """Write the review list, and return a summary of the data set and the command that trains on it.

    Args:
        project: the project.
        plans: the propagation plan of each video on the page, by its name.
        stale: the videos whose latest marks have not been propagated.

    Raises:
        DataError: no frame has a mask.
    """
    cases: dict[str, Case] = {}
    for name in plans:
        with suppress(DataError):  # the data set leaves this video out
            cases[name] = project.folder.with_masks(name, project.videos[name].case)
    if not cases:
        raise DataError("No frame has a mask to train on yet. Mark an object, and follow it through its video.")
    write_review(project)
    num_model_labelled = sum(len(case.model_labelled) for case in cases.values())
    num_drawn = sum(case.mask_count for case in cases.values()) - num_model_labelled
    lines = [
        f"{counted(len(cases), 'video')}: {num_drawn} drawn and {counted(num_model_labelled, 'model-labelled frame')}."
    ]
    if stale:
        lines.append(
            f"Your latest marks have not been followed in {join_truncated(stale)}. Follow them before you train."
        )
    lines += _describe_gaps(project.classes, cases, plans)
    return {"summary": "\n".join(lines), "command": f"medvid-run --model vivim --data {shell_quote(project.out)}"}


def _describe_gaps(
    classes: Sequence[str], cases: Mapping[str, Case], plans: Mapping[str, PropagationPlan]
) -> Iterator[str]:
    """Yield a line for each class that some videos do not annotate, and for the frames that cannot be scored."""
    annotated_labels = {name: plans[name].annotated_labels for name in cases}
    for label, class_name in enumerate(classes, 1):
        unannotated_videos = [
            name
            for name, case in cases.items()
            if label in case.unknown_classes and label not in annotated_labels[name]
        ]
        if unannotated_videos:
            yield (
                f"Nobody has looked for {class_name} in {join_truncated(unannotated_videos)}, "
                "so it is neither trained on nor scored "
                'there. Mark it, or choose "Nothing here".'
            )
    partly_drawn = [
        f"{name} frame {frame}"
        for name, case in cases.items()
        for frame, keyframe in plans[name].keyframes.items()
        if keyframe.settled and frame in case.model_labelled
    ]
    if partly_drawn:
        yield f"A partly drawn frame counts as model-labelled until you accept it: {join_truncated(partly_drawn)}."
    if model_only_videos := [name for name, case in cases.items() if len(case.model_labelled) == case.mask_count]:
        yield (
            "Validation and test score drawn frames only: "
            f"accept or correct some in {join_truncated(model_only_videos)}."
        )
