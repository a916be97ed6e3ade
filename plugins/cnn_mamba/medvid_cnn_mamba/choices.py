"""CNN-Mamba's data-dependent choices under ``preset=auto``: the candidate networks, and the use of a validation split.

The planner calls these functions through `SpecialCandidate.select` and `Candidate.inspect`. A `Demand` describes the
data and the user's settings, an `Outline` is the plan so far, and a `Choice` is one decision with its reason.

A candidate is *specialised* if its ``segments`` names the labels that it is designed for: ``long`` phases, ``short``
actions, ``instants``, or `MEMORY_BANK` for anomaly detection by a bank of normal features. The others are `GENERAL`.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning.authors import MIN_VALIDATION_PATIENTS, Demand, Outline
from medvid_cnn_mamba.candidates.base import GENERAL, MEMORY_BANK, CnnCandidate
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
    """Return the candidates that suit the data and the user's settings."""
    if demand.is_trained:  # the user continues from a trained model, which determines the network
        has_labelled_segments = bool(demand.data.segments_s)
        return candidates if has_labelled_segments else _prefer_segments(candidates, GENERAL, MEMORY_BANK)

    user_settings = demand.given
    user_chose_encoder = not demand.chooses_weights or "model.encoder" in user_settings
    if user_chose_encoder:
        # The candidates that also run on a CPU accept any encoder, and may freeze it.
        candidates = [candidate for candidate in candidates if not _needs_gpu(candidate)]

    if user_settings.get("model.anomaly") == "memory":
        candidates = _prefer_segments(candidates, MEMORY_BANK)
    elif "model.anomaly" in user_settings:
        candidates = _prefer(candidates, lambda candidate: _get_segments(candidate) != MEMORY_BANK)

    suitable_segments = MEMORY_BANK if _suits_memory_bank(demand) else demand.segments
    candidates = _prefer_segments(candidates, GENERAL, suitable_segments)
    candidates = _prefer_segments(candidates, MEMORY_BANK)  # if any memory bank is left, it takes precedence

    needs_history = _needs_history(demand)
    candidates = _prefer(candidates, lambda candidate: bool(candidate.settings.get("model.history")) == needs_history)

    if user_settings.get("model.frozen") is False:
        return _prefer_fine_tuning(candidates)
    return candidates


def _prefer(candidates: list[Candidate], is_preferred: Callable[[Candidate], bool]) -> list[Candidate]:
    """Return the preferred candidates, or all candidates if none is preferred."""
    return [candidate for candidate in candidates if is_preferred(candidate)] or candidates


def _prefer_segments(candidates: list[Candidate], *kinds: str) -> list[Candidate]:
    """Return the candidates for these kinds of segments, or all candidates if none matches."""
    return _prefer(candidates, lambda candidate: _get_segments(candidate) in kinds)


def _prefer_fine_tuning(candidates: list[Candidate]) -> list[Candidate]:
    """Return the specialised candidates without a frozen encoder, or all candidates if there are none.

    They lose their minimum number of patients. The planner would otherwise fall back to the settings for a frozen
    encoder, which would ruin an encoder that is trained.
    """
    fine_tuned = []
    for candidate in candidates:
        has_frozen_encoder = bool(candidate.encoder_cost)
        if _get_segments(candidate) != GENERAL and not has_frozen_encoder:
            fine_tuned.append(replace(candidate, least_patients=0))
    return fine_tuned or candidates


def _needs_gpu(candidate: Candidate) -> bool:
    return isinstance(candidate, CnnCandidate) and candidate.needs_gpu


def _get_segments(candidate: Candidate) -> str:
    return candidate.segments if isinstance(candidate, CnnCandidate) else GENERAL


def _suits_memory_bank(demand: Demand) -> bool:
    """Return whether to detect anomalies with a memory bank, instead of a trained network."""
    data = demand.data
    if data.anomaly_labels == "none":  # anomaly detection without any labels
        return True
    if data.anomaly_labels != "videos":  # frame labels, or another task
        return False
    if data.lacks_normal_videos:
        return False
    # Video labels allow both. The memory bank is the default, unless the user's settings are meant for training.
    user_settings = demand.given
    if user_settings.get("train.max_steps") == 0 or user_settings.get("loss.name") == "normal-only":
        return True
    user_keys = user_settings.keys() - {"model.name", "model.encoder"}
    return not any(key.startswith(_TRAINING_KEY_PREFIXES) for key in user_keys)


def _needs_history(demand: Demand) -> bool:
    """Return whether to use ``model.history``: for forecasts, unless the user turns it off or freezes the encoder."""
    user_settings = demand.given
    is_forecast = bool(demand.data.visit_length)
    allows_history = bool(user_settings.get("model.history", True))
    is_frozen = user_settings.get("model.frozen") or user_settings.get("model.linear_probe")
    return is_forecast and allows_history and not is_frozen


def prepare_memory(outline: Outline) -> Iterator[Choice]:
    """Use no validation split, so that every patient outside the test split fills the memory bank."""
    yield _NO_VALIDATION


def prepare_decoder(outline: Outline) -> Iterator[Choice]:
    """Skip training if the decoder's linear probe suffices. Otherwise keep a validation split to weight the network."""
    data = outline.data
    settings = outline.settings
    has_trained_layers = settings["model.motion"] or settings["model.layers"] or not settings["model.frozen"]
    user_set_duration = bool(outline.fixed & {"train.epochs", "train.max_steps"})
    if not has_trained_layers and not user_set_duration:
        reason = "the linear probe is solved exactly, so no training steps are needed"
        yield Choice("probe", reason, {"train.max_steps": 0})
        yield _NO_VALIDATION
        return

    num_val_patients = round(data.val_fraction * data.patients)
    min_val_patients = MIN_VALIDATION_PATIENTS if settings["model.motion"] else 2
    if num_val_patients < min_val_patients:  # so few patients are more useful in training
        return
    patients_text = counted(num_val_patients, "validation patient")
    reason = f"the decoder fits the weight of the network's predictions on about {patients_text}"
    refits_probe = bool(data.test_fraction) and not settings["train.calibrate"]
    yield Choice("validation", reason, {"train.refit_probe": refits_probe})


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
