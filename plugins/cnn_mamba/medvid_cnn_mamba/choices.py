"""CNN-Mamba's data-dependent choices under ``preset=auto``: the candidate networks, and the use of a validation split.

The planner calls these functions through `SpecialCandidate.select` and `Candidate.inspect`. A `Demand` describes the
data and the user's settings, an `Outline` is the plan so far, and a `Choice` is one decision with its reason.
"""

from collections.abc import Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning.authors import MIN_VALIDATION_PATIENTS, Demand, Outline
from medvid_cnn_mamba.candidates import CnnCandidate
from medvid_core.plan import Choice
from medvid_core.specs import Candidate

_GENERAL = ""
"""`CnnCandidate.segments` of a candidate that is not designed for one kind of frame labels."""

_MEMORY_BANK = "normal"
"""`CnnCandidate.segments` of a memory bank of normal videos, for anomaly detection."""

_NO_VALIDATION = Choice("validation", "none: the training patients are left out in turn", {"split.val": 0.0})

_TRAINING_KEY_PREFIXES = (
    "model.",
    "loss.",
    "optimizer.",
    "schedule.",
    "train.epochs",
    "train.max_steps",
    "train.patience",
)


def select_candidates(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Return the candidates that suit the data: memory banks, networks for segments or visits, or general ones."""
    user_settings = demand.given
    if demand.is_trained:
        return candidates if demand.data.segments_s else _filter_by_segments(candidates, _GENERAL, _MEMORY_BANK)
    eligible = candidates
    if not demand.chooses_weights or "model.encoder" in user_settings:
        # The candidates that also run on a CPU accept any encoder, and may freeze it.
        eligible = [candidate for candidate in eligible if not _needs_gpu(candidate)]
    eligible = _filter_by_anomaly_setting(eligible, demand)
    segment_kind = _MEMORY_BANK if _suits_memory(demand) else demand.segments
    eligible = _filter_by_segments(eligible, _GENERAL, segment_kind)
    eligible = _filter_by_segments(eligible, _MEMORY_BANK)  # if any memory bank is left, it takes precedence
    eligible = _filter_by_history(eligible, demand)
    if user_settings.get("model.frozen") is False:
        # The settings for a frozen encoder would ruin one that is trained, so fine-tune however few the patients are.
        unfrozen = [candidate for candidate in eligible if _get_segments(candidate) and not candidate.encoder_cost]
        return [replace(candidate, least_patients=0) for candidate in unfrozen] or eligible
    return eligible


def _needs_gpu(candidate: Candidate) -> bool:
    return isinstance(candidate, CnnCandidate) and candidate.needs_gpu


def _get_segments(candidate: Candidate) -> str:
    return candidate.segments if isinstance(candidate, CnnCandidate) else _GENERAL


def _filter_by_anomaly_setting(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """If the user has set ``model.anomaly``, keep only the memory banks, or only the others."""
    if "model.anomaly" not in demand.given:
        return candidates
    if demand.given["model.anomaly"] == "memory":
        return _filter_by_segments(candidates, _MEMORY_BANK)
    return [candidate for candidate in candidates if _get_segments(candidate) != _MEMORY_BANK] or candidates


def _filter_by_segments(candidates: list[Candidate], *kinds: str) -> list[Candidate]:
    """Return the candidates for these kinds of segments, or all candidates if none matches."""
    return [candidate for candidate in candidates if _get_segments(candidate) in kinds] or candidates


def _suits_memory(demand: Demand) -> bool:
    """Return whether to detect anomalies with a memory bank.

    With video-level labels, a user who changes training settings gets a trained network instead.
    """
    data = demand.data
    user_settings = demand.given
    if data.anomaly_labels != "videos" or data.lacks_normal_videos:
        return data.anomaly_labels == "none"
    if user_settings.get("train.max_steps") == 0 or user_settings.get("loss.name") == "normal-only":
        return True
    return not any(
        key.startswith(_TRAINING_KEY_PREFIXES) for key in user_settings.keys() - {"model.name", "model.encoder"}
    )


def _filter_by_history(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Keep the candidates with ``model.history`` for forecasting data, and the others for all other data.

    A user who turns ``model.history`` off or freezes the encoder gets the others.
    """
    user_settings = demand.given
    is_frozen = user_settings.get("model.frozen") or user_settings.get("model.linear_probe")
    needs_history = bool(demand.data.visit_length and user_settings.get("model.history", True) and not is_frozen)
    return [
        candidate for candidate in candidates if bool(candidate.settings.get("model.history")) == needs_history
    ] or candidates


def prepare_memory(outline: Outline) -> Iterator[Choice]:
    """Use no validation split, so that every patient outside the test split fills the memory bank."""
    yield _NO_VALIDATION


def prepare_decoder(outline: Outline) -> Iterator[Choice]:
    """Skip training if the decoder's linear probe suffices. Otherwise keep a validation split to weight the network."""
    data = outline.data
    settings = outline.settings
    needs_steps = settings["model.motion"] or settings["model.layers"] or not settings["model.frozen"]
    num_val_patients = round(data.val_fraction * data.patients)
    # A smaller number of patients is more useful in training.
    min_val_patients = MIN_VALIDATION_PATIENTS if settings["model.motion"] else 2
    if not (needs_steps or outline.fixed & {"train.epochs", "train.max_steps"}):
        yield Choice(
            "probe", "the linear probe is solved exactly, so no training steps are needed", {"train.max_steps": 0}
        )
        yield _NO_VALIDATION
    elif num_val_patients >= min_val_patients:
        reason = (
            "the decoder fits the weight of the network's predictions on about "
            f"{counted(num_val_patients, 'validation patient')}"
        )
        yield Choice(
            "validation", reason, {"train.refit_probe": bool(data.test_fraction) and not settings["train.calibrate"]}
        )


def choose_validation(outline: Outline) -> Iterator[Choice]:
    """Keep the validation split, however small, to weight the linear probe against the motion network."""
    data = outline.data
    settings = outline.settings
    num_val_patients = round(data.val_fraction * data.patients)
    if not num_val_patients or data.level != "clip" or not settings["model.linear_probe"]:
        return
    patients_text = counted(num_val_patients, "validation patient")
    reason = f"appearance and motion are both trained, and then weighed on about {patients_text}"
    if num_val_patients < MIN_VALIDATION_PATIENTS and not settings["train.calibrate"]:
        reason += ". Afterwards, the linear probe is also fitted on them"
        yield Choice("validation", reason, {"train.refit_probe": True})
    else:
        yield Choice("validation", reason)
