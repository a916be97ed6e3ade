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
from medvid_annotate.tracking import read_arrays, write_arrays
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated, raise_if_unavailable
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated import AnnotatedFolder


@dataclass(frozen=True)
class Proposal:
    """A model's masks of one video.

    Attributes:
        file: holds each frame's mask, in the model's class indices, and its uncertainty.
        model: a hash of the model.
        labels: the label in the project of each of the model's classes; 0 leaves a class out.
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
    """A trained model whose classes are matched with those of a folder. A folder without classes gets the model's.

    Args:
        run: the model's run, file or cross-validation.
        folder: the output folder.
        earlier_proposals: the proposals that the folder already holds.

    Attributes:
        identity: a hash of the model.
        labels: the label in the folder of each of the model's classes; 0 leaves a class out.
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
        self.quality: Quality | None = None
        self.normalisation_summary = ""
        self.identity = hash_weights(self._predictor.model)
        names = list(name_foreground_classes(output.classes).values())
        if not folder.classes:
            folder.classes = list(names)
            folder.added_classes = list(names)
            folder.save()
        earlier_labels = [proposal.labels for proposal in earlier_proposals if proposal.model == self.identity]
        self.labels = _match_classes(names, folder, earlier_labels)
        self.notes = list(self._predictor.cautions(decides=False))
        is_single_unmatched_class = len(names) == len(folder.classes) == 1 and not self.labels[1]
        if is_single_unmatched_class:
            self.labels[1] = 1
            self.notes.append(f"The model's only class, {names[0]}, is taken for {folder.classes[0]}.")
        if not any(self.labels):
            raise ConfigError(
                f"{run} predicts {join_truncated(names)}, "
                f"but the classes here are {join_truncated(folder.classes)}. Rename the classes, "
                "or give a new folder as --out."
            )
        self._predictor.write_lineage(folder.path)
        if extra_classes := [name for name, label in zip(names, self.labels[1:], strict=True) if not label]:
            self.notes.append(
                f"This project has no class for the model's {join_truncated(extra_classes)}, which is ignored."
            )
        if missing := [name for label, name in enumerate(folder.classes, 1) if label not in self.labels]:
            self.notes.append(f"The model does not know {join_truncated(missing)}, which its masks therefore lack.")

    def is_unfamiliar(self, case: Case) -> bool:
        """Return whether a video is out of the model's training distribution."""
        return bool(self._predictor.unlike(case))

    def propose(self, case: Case, store: VideoStore) -> None:
        """Write the masks of a video to its file of proposals, which appears once it is complete.

        Raises:
            DataError: the video cannot be read.
        """
        videos = self._predictor.open([replace(drop_masks(case), targets={}, points={})])
        (prepared,) = videos
        write_arrays(store.proposal_file, self._segment(prepared, videos.windows))

    def _segment(self, case: Case, windows: Windows) -> Iterator[tuple[Array, Array]]:
        """Yield each frame's mask, and its uncertainty: the expected Dice loss, averaged over the classes."""
        class_indices = [value for value, label in enumerate(self.labels) if label]
        for block in self._predictor.masks(case, windows):
            self.quality = block.quality
            self.normalisation_summary = block.adaptation.summary
            for (_, mask), maps in zip(block.masks(), block.probabilities.cpu().numpy(), strict=True):
                foreground_maps = maps[class_indices] if len(maps) > 1 else maps
                yield mask, np.array(np.mean([estimate_dice_loss(probability) for probability in foreground_maps]))


def _match_classes(names: Sequence[str], folder: AnnotatedFolder, earlier_labels: Sequence[Sequence[int]]) -> list[int]:
    """Return the label in a folder of the background and of each class of a model; 0 for a class that it lacks.

    A class keeps the label that earlier proposals of this model gave it, whatever it is called now. The others are
    matched by their name, or else by a name that they had before.
    """
    former = match_names(names, folder.renamed_classes)
    by_former_name = [
        folder.find_label(folder.renamed_classes[former[name]]) if name in former else 0 for name in names
    ]
    by_name = list(folder.match_labels(names).values())
    labels = [0] * len(names)
    for candidates in (*(proposal_labels[1:] for proposal_labels in earlier_labels), by_name, by_former_name):
        used_labels = set(labels)
        free_candidates = [0 if candidate in used_labels else candidate for candidate in candidates]
        labels = [label or candidate for label, candidate in zip(labels, free_candidates, strict=True)]
    return [0, *labels]
