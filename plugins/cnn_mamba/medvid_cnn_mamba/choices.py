"""CNN-Mamba's data-dependent choices under ``preset=auto``: the candidate networks, and the use of a validation split.

The planner calls these functions through `SpecialCandidate.select` and `Candidate.inspect`.
"""

from collections.abc import Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning.authors import MIN_VALIDATION_PATIENTS, Demand, Outline
from medvid_cnn_mamba.candidates import CnnCandidate
from medvid_core.plan import Choice
from medvid_core.specs import Candidate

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
        return candidates if demand.data.segments_s else _filter_by_segments(candidates, "", "normal")
    eligible = candidates
    if not demand.chooses_weights or "model.encoder" in user_settings:
        # Drop the GPU-only candidates. The remaining ones accept any encoder, and may freeze it.
        eligible = [
            candidate for candidate in eligible if not (isinstance(candidate, CnnCandidate) and candidate.needs_gpu)
        ]
    if user_settings.get("model.anomaly") == "memory":
        eligible = _filter_by_segments(eligible, "normal")
    elif "model.anomaly" in user_settings:
        eligible = [candidate for candidate in eligible if _get_segments(candidate) != "normal"] or eligible
    segment_kind = "normal" if _suits_memory(demand) else demand.segments
    eligible = _filter_by_segments(eligible, "", segment_kind)
    eligible = _filter_by_segments(eligible, "normal")  # if any memory bank is left, it takes precedence
    eligible = _filter_by_history(eligible, demand)
    if user_settings.get("model.frozen") is False:
        # The settings for a frozen encoder would ruin one that is trained, so fine-tune however few the patients are.
        unfrozen = [candidate for candidate in eligible if _get_segments(candidate) and not candidate.encoder_cost]
        return [replace(candidate, least_patients=0) for candidate in unfrozen] or eligible
    return eligible


def _get_segments(candidate: Candidate) -> str:
    return candidate.segments if isinstance(candidate, CnnCandidate) else ""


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
    num_val_patients = round(data.val * data.patients)
    min_val_patients = (
        MIN_VALIDATION_PATIENTS if settings["model.motion"] else 2
    )  # fewer patients are more useful in training
    if not (needs_steps or outline.fixed & {"train.epochs", "train.max_steps"}):
        yield Choice("probe", "it is solved exactly, so no steps are needed", {"train.max_steps": 0})
        yield _NO_VALIDATION
    elif num_val_patients >= min_val_patients:
        reason = (
            f"about {counted(num_val_patients, 'validation patient')} show the decoder how far to trust the network"
        )
        yield Choice("validation", reason, {"train.refit_probe": bool(data.test) and not settings["train.calibrate"]})


def choose_validation(outline: Outline) -> Iterator[Choice]:
    """Keep the validation split, however small, to weight the linear probe against the motion network."""
    data = outline.data
    settings = outline.settings
    num_val_patients = round(data.val * data.patients)
    if not num_val_patients or data.level != "clip" or not settings["model.linear_probe"]:
        return
    patients_text = counted(num_val_patients, "validation patient")
    reason = f"appearance and motion are both trained, and then weighed on about {patients_text}"
    if num_val_patients < MIN_VALIDATION_PATIENTS and not settings["train.calibrate"]:
        reason += ". Afterwards, the linear probe also learns from them"
        yield Choice("validation", reason, {"train.refit_probe": True})
    else:
        yield Choice("validation", reason)
