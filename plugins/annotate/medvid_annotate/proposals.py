"""Pre-annotation: the masks that a trained model proposes for videos without manual annotations.

With ``annotate --model RUN``, a `Proposer` segments each such video and stores the result as a `Proposal`, which the
user then corrects. A proposal keeps the model's own class indices, and a table translates them to the project's labels.
For a model with the classes (background, ventricle, atrium) and a project with only the class atrium, the table is
``[0, 0, 1]``. ``proposing.py`` adds proposals to a project.
"""

import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from medvid.measuring.mask_quality import Quality
from medvid.measuring.names import match_names
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.runs.weights import hash_weights
from medvid_annotate.review import estimate_dice_loss
from medvid_annotate.store import VideoStore
from medvid_annotate.tracking_results import read_arrays, write_arrays
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated, raise_if_unavailable
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated import AnnotatedFolder

_BACKGROUND = 0
_NO_MATCH = 0
"""The label of a model's class that the project lacks. Its pixels become background."""


@dataclass(frozen=True)
class Proposal:
    """A model's masks of one video.

    Attributes:
        file: holds each frame's mask, in the model's class indices, and its uncertainty.
        model: a hash of the model.
        labels: the table from the model's class indices to the project's labels.
    """

    file: Path
    model: str
    labels: list[int]

    def read(self) -> Iterator[tuple[Array, float]]:
        """Yield each frame's label map [H,W], in the project's labels, and its uncertainty.

        Raises:
            DataError: the file is missing or damaged.
        """
        label_mapping = np.array(self.labels, np.uint8)
        try:
            with zipfile.ZipFile(self.file) as archive:
                for name in archive.namelist():
                    classes, uncertainty = read_arrays(archive, name)
                    yield label_mapping[classes], float(uncertainty)
        except Exception as error:  # of zipfile, zlib and NumPy
            if not isinstance(error, FileNotFoundError):
                raise_if_unavailable(error, str(self.file))
            raise DataError(f"{self.file} cannot be read. Delete it, and repeat the command with --model.") from error


class Proposer:
    """A trained model whose classes are matched with those of a project. A project without classes gets the model's.

    Args:
        run: the model's run, file or cross-validation.
        folder: the project's output folder, which holds its list of classes.
        earlier_proposals: the proposals that the folder already holds.

    Attributes:
        identity: a hash of the model.
        labels: the table from the model's class indices to the project's labels.
        notes: messages for the user.
        quality: the estimated mask quality of the latest proposal; None if the model estimates none.
        normalisation_summary: the test-time normalisation of the latest video, see `Adaptation.summary`.

    Raises:
        ConfigError: the model predicts no masks, or none of the folder's classes. CheckpointError: it cannot be loaded.
    """

    def __init__(self, run: Path | str, folder: AnnotatedFolder, earlier_proposals: Sequence[Proposal] = ()) -> None:
        self._predictor = Predictor.load(run)
        output = find_mask_output(self._predictor.info.outputs)
        if output is None:
            raise ConfigError(f"{run} predicts no masks. Give --model the run of a segmentation model.")
        self.identity = hash_weights(self._predictor.model)
        self.quality: Quality | None = None
        self.normalisation_summary = ""

        model_classes = list(name_foreground_classes(output.classes).values())
        if not folder.classes:
            _adopt_classes(folder, model_classes)
        earlier_tables = [proposal.labels for proposal in earlier_proposals if proposal.model == self.identity]
        class_labels = _match_classes(model_classes, folder, earlier_tables)

        self.notes = list(self._predictor.cautions(decides=False))
        both_have_one_class = len(model_classes) == 1 and len(folder.classes) == 1
        if both_have_one_class and class_labels == [_NO_MATCH]:
            class_labels = [1]
            self.notes.append(f"The model's only class, {model_classes[0]}, is taken for {folder.classes[0]}.")
        if all(label == _NO_MATCH for label in class_labels):
            raise ConfigError(
                f"{run} predicts {join_truncated(model_classes)}, "
                f"but the classes here are {join_truncated(folder.classes)}. Rename the classes, "
                "or give a new folder as --out."
            )
        self.labels = [_BACKGROUND, *class_labels]
        self._predictor.write_lineage(folder.path)  # records the patients on which the model was trained
        self.notes += _describe_unmatched_classes(model_classes, class_labels, folder.classes)

    def is_unfamiliar(self, case: Case) -> bool:
        """Return whether a video is out of the model's training distribution."""
        return bool(self._predictor.unlike(case))

    def propose(self, case: Case, store: VideoStore) -> None:
        """Write the masks of a video to its file of proposals, which appears once it is complete.

        Raises:
            DataError: the video cannot be read.
        """
        unlabelled_case = replace(drop_masks(case), targets={}, points={})
        opened = self._predictor.open([unlabelled_case])
        (preprocessed_case,) = opened
        write_arrays(store.proposal_file, self._segment(preprocessed_case, opened.windows))

    def _segment(self, case: Case, windows: Windows) -> Iterator[tuple[Array, Array]]:
        """Yield each frame's mask and its uncertainty. This also updates `quality` and `normalisation_summary`."""
        for block in self._predictor.masks(case, windows):  # a block is a run of consecutive frames
            self.quality = block.quality
            self.normalisation_summary = block.adaptation.summary
            for (_, mask), probabilities in zip(block.masks(), block.probabilities.cpu().numpy(), strict=True):
                yield mask, self._estimate_uncertainty(probabilities)

    def _estimate_uncertainty(self, probabilities: Array) -> Array:
        """Return the expected Dice loss of a frame's probabilities [C,H,W], averaged over the matched classes."""
        has_background_channel = len(probabilities) > 1  # a binary model has only the foreground's
        if has_background_channel:
            matched_channels = [channel for channel, label in enumerate(self.labels) if label != _NO_MATCH]
            probabilities = probabilities[matched_channels]
        return np.array(np.mean([estimate_dice_loss(probability) for probability in probabilities]))


def _adopt_classes(folder: AnnotatedFolder, model_classes: Sequence[str]) -> None:
    folder.classes = list(model_classes)
    folder.added_classes = list(model_classes)
    folder.save()


def _match_classes(
    model_classes: Sequence[str], folder: AnnotatedFolder, earlier_tables: Sequence[Sequence[int]]
) -> list[int]:
    """Return the project's label for each foreground class of a model, or `_NO_MATCH`.

    A class gets the first of these labels that no earlier rule has given to another class:

    1. the label that an earlier proposal of this model gave it, whatever the project calls that class now;
    2. the label of the project's class with the same name;
    3. the label of the project's class that had this name before it was renamed.
    """
    by_earlier_proposal = [table[1:] for table in earlier_tables]  # without the background
    by_name = list(folder.match_labels(model_classes).values())
    by_former_name = _match_former_names(model_classes, folder)

    labels = [_NO_MATCH] * len(model_classes)
    for candidates in (*by_earlier_proposal, by_name, by_former_name):
        taken_labels = set(labels)
        for index, (label, candidate) in enumerate(zip(labels, candidates, strict=True)):
            if label == _NO_MATCH and candidate not in taken_labels:
                labels[index] = candidate
    return labels


def _match_former_names(model_classes: Sequence[str], folder: AnnotatedFolder) -> list[int]:
    """Return for each class of a model the label of the project's class that once had its name, or `_NO_MATCH`."""
    new_name_by_former = folder.renamed_classes
    former_names = match_names(model_classes, new_name_by_former)
    labels = {name: folder.find_label(new_name_by_former[former]) for name, former in former_names.items()}
    return [labels.get(name, _NO_MATCH) for name in model_classes]


def _describe_unmatched_classes(
    model_classes: Sequence[str], class_labels: Sequence[int], project_classes: Sequence[str]
) -> list[str]:
    """Return notes on the classes that only the model has, and on those that only the project has."""
    only_in_model = [name for name, label in zip(model_classes, class_labels, strict=True) if label == _NO_MATCH]
    only_in_project = [name for label, name in enumerate(project_classes, 1) if label not in class_labels]
    notes = []
    if only_in_model:
        notes.append(f"This project has no class for the model's {join_truncated(only_in_model)}, which is ignored.")
    if only_in_project:
        notes.append(f"The model does not know {join_truncated(only_in_project)}, which its masks therefore lack.")
    return notes
