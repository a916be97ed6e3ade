"""The settings ``split.…``."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting, require_choice


@dataclass
class SplitConfig:
    """How cases without a given split are divided into train, validation and test splits, grouped by patient.

    Attributes:
        val: fraction of the patients (groups) used to choose the best checkpoint.
        test: fraction of the patients (groups) held out for the final evaluation.
        seed: seed of the division, separate from the training seed so that runs can be compared on the same split.
        group: ``patient``: all cases of a patient (``group_id``) stay together; ``none``: every case on its own, which
            makes results too optimistic if patients have several cases.
        stratify: what is balanced across splits and folds. ``auto``: the target (class, grade or number), or as
            ``compound`` if only masks are predicted. ``compound``: any such target, the column ``stratum``, the number
            of annotated frames and the amount of each mask class. ``none``: nothing.
        attempts: number of random splits tried, of which the most balanced is kept; 0: ``cv`` does not shuffle the
            patients.
        file: folds to use, as ``cv`` (``folds.json``) or nnU-Net (``splits_final.json``) writes them; null: no such
            file is used.
        fold: the fold of ``file`` to test on; null: train on all of its cases.
        keep_ids: whether ids that repeat a patient's name or number stay as they are, and get no pseudonyms.
        keep_folders: whether a folder of frames is one video with all its images, though their names show several
            recordings or a list gives fewer frames. Runs of releases up to 0.9.0 have this.
        keep_shared: whether patients stay on both sides of a given split, and are scored although the model was
            trained on them. This repeats a published split, and marks the score as too optimistic.
        same_ids: whether an id means the same patient here as in another data set: in the data that the model or
            ``--weights`` was trained on, or in ``train.unlabelled_data``. null: refuse if the files do not show it.
    """

    val: float = 0.15
    test: float = 0.2
    seed: int = 0
    group: str = "patient"
    stratify: str = "auto"
    attempts: int = 10
    file: str | None = None
    fold: int | None = None
    keep_ids: bool = False
    keep_shared: bool = False
    keep_folders: bool = False
    same_ids: bool | None = None

    @property
    def allows_shared_patients(self) -> bool:
        """Whether a patient may be used both for training and for evaluation."""
        return self.keep_shared or self.group == "none"

    def __post_init__(self) -> None:
        require_choice("split.group", self.group, ("patient", "none"))
        require_choice("split.stratify", self.stratify, ("auto", "compound", "none"))
        check_setting(self.attempts >= 0, "split.attempts", self.attempts, "0 or more")
        check_setting(self.fold is None or self.fold >= 0, "split.fold", self.fold, "0 or more")
        check_setting(
            self.fold is None or bool(self.file), "split.fold", self.fold, "given with split.file, which holds it"
        )
        for name in ("val", "test"):
            check_setting(0 <= getattr(self, name) < 1, f"split.{name}", getattr(self, name), "from 0 to below 1")
        check_setting(self.seed >= 0, "split.seed", self.seed, "0 or more")
        check_setting(self.val + self.test < 1, "split.val + split.test", self.val + self.test, "below 1")
