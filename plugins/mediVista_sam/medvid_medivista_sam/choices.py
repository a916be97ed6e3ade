"""Data-dependent settings of MediViSTA-SAM, chosen during planning; see `Candidate.inspect`."""

from collections.abc import Iterator

from medvid.planning.authors import MIN_VALIDATION_PATIENTS, Outline, choose_temporal_stage
from medvid_core.plan import Choice


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose grey or RGB input, the sampling for very small data sets, and whether to add temporal refinement."""
    settings = outline.settings
    # The tint of an ultrasound sector is a setting of the scanner.
    if outline.data.has_colour and not outline.data.shows_sectors and settings["model.wiring"] == "sam":
        yield Choice("colour", "the network reads RGB frames, since the videos are in colour", {"model.colour": True})
    if outline.patients < MIN_VALIDATION_PATIENTS and settings["augment.skip_encoder"]:
        reason = "training uses single frames without cached variants, since new augmentations help the CNN branch more"
        yield Choice("patients", reason, {"augment.variants": 0, "clip.frames": 1})
    # The temporal refinement stage works on downsampled masks, which are too coarse to show thin structures.
    is_too_fine = settings["model.full_resolution"] and not settings["model.temporal_stage"]
    if settings["model.wiring"] == "sam" and settings["model.temporal"] and not is_too_fine:
        yield from choose_temporal_stage(outline)
