"""Released rules that plans no longer use. ``rules`` and ``budget`` forward to them."""

from __future__ import annotations

from medvid_core.plan import Choice
from medvid_core.specs import Candidate
from medvid_standard.planning._patients import FEW_PATIENTS
from medvid_standard.planning.rules import LEAST_VALIDATION, STILL, choose_validation, has_dense_masks
from medvid_standard.planning.survey import Survey

ENCODING, ENCODING_BESIDE, LEAST_PASSES = 0.75, 0.35, 10


def validation(data: Survey, needed: bool, calibrates: bool = False, weighs: bool = False) -> tuple[float, Choice]:
    """Return the share that validates, and the choice; ``weighs``: these patients weigh two paths of the network."""
    choice, patients = choose_validation(data, needed, calibrates), round(data.val * data.patients)
    if weighs and patients and not (data.val_fixed or needed):
        settings = {"train.refit_probe": True} if patients < LEAST_VALIDATION and not calibrates else {}
        choice = Choice("validation", "appearance and motion are weighed on the validation patients", settings)
    return choice.settings.get("split.val", data.val), choice


def exposure(patients: int) -> Choice | None:
    """Standardise the frames if the training patients are few."""
    choice = Choice("exposure", "each frame is standardised", {"model.standardise": True})
    return choice if patients < FEW_PATIENTS else None


def gather_over_clips(data: Survey) -> Choice | None:
    """Give frames the statistics of their clip if videos have masks throughout."""
    choice = Choice("motion", "each frame also gets the statistics of its clip", {"model.clip_statistics": True})
    return choice if has_dense_masks(data) else None


def hide_frame_order(data: Survey) -> Choice | None:
    """Shuffle the frames of training clips if masks exist at only two moments, and differ."""
    stillness = data.detail.stillness if data.detail else None
    choice = Choice("order", "training shuffles the frames of a clip", {"model.shuffle_frames": True})
    return choice if round(data.labelled) <= 2 and stillness is not None and stillness < STILL else None


def learns_single_frames(data: Survey, candidate: Candidate) -> bool:
    """Whether so few videos have masks that a batch of unrelated frames teaches more than a batch of clips."""
    return data.patients < 8 and has_dense_masks(data) and candidate.span_s > 0 and len(data.outputs) == 1
