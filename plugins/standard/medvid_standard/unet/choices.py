"""Data-dependent settings of a U-Net on a timm encoder, chosen during planning; see `Candidate.inspect`."""

from collections.abc import Iterator

from medvid.formatting import counted
from medvid.planning.authors import FEW_PATIENTS, Outline
from medvid_core.plan import Choice


def choose_exposure(outline: Outline) -> Iterator[Choice]:
    """Standardise each frame if the training patients are too few to cover the range of brightness and contrast."""
    settings = outline.settings
    patients = outline.patients
    # Other models reuse these candidates, and may lack the setting.
    can_standardise = "model.standardise" in settings and settings.get("model.encoder")
    # The brightness of a small patch differs from that of its frame. The plan's own are small only for thin structures.
    has_small_patches = settings["clip.patch"] and (
        "clip.patch" in outline.fixed or settings.get("model.full_resolution")
    )
    is_unsuitable = has_small_patches or settings.get("model.local_contrast")
    if can_standardise and not is_unsuitable and patients < FEW_PATIENTS:
        reason = f"each frame is standardised: the brightness varies more than {counted(patients, 'patient')} can show"
        yield Choice("exposure", reason, {"model.standardise": True})


def choose_common_exposure(outline: Outline) -> Iterator[Choice]:
    """Standardise only in semi-supervised training, whose teacher would mislabel videos of an unfamiliar exposure."""
    if outline.data.num_unlabelled_videos and outline.settings.get("train.unlabelled"):
        yield from choose_exposure(outline)
