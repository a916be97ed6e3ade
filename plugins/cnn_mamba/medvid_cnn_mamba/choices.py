"""Which networks suit the data, and what they choose; see `SpecialCandidate.select` and `Candidate.inspect`."""

from collections.abc import Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning.authors import HANDFUL, Demand, Outline
from medvid_cnn_mamba.candidates import CnnCandidate
from medvid_core.plan import Choice
from medvid_core.specs import Candidate

_NO_VALIDATION = Choice("validation", "none: the training patients are left out in turn", {"split.val": 0.0})

_OF_TRAINING = ("model.", "loss.", "optimizer.", "schedule.", "train.epochs", "train.max_steps", "train.patience")


def select_candidates(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Return the candidates for this kind of data: a memory, a network for segments or for visits, or the usual."""
    given = demand.given
    if demand.is_trained:
        return candidates if demand.data.segments_s else _keep_segments(candidates, "", "normal")
    able = candidates
    if not demand.chooses_weights or "model.encoder" in given:  # the usual ones take any encoder, and may freeze it
        able = [each for each in able if not (isinstance(each, CnnCandidate) and each.needs_gpu)]
    if given.get("model.anomaly") == "memory":
        able = _keep_segments(able, "normal")
    elif "model.anomaly" in given:
        able = [each for each in able if _get_segments(each) != "normal"] or able
    able = _keep_segments(able, "", "normal" if _suits_memory(demand) else demand.segments)
    able = _keep_segments(able, "normal")
    able = _choose_for_visits(able, demand)
    if given.get("model.frozen") is False:
        # The recipe for a frozen encoder would ruin one that is trained, so fine-tune however few the patients are.
        unfrozen = [each for each in able if _get_segments(each) and not each.encoder_cost]
        return [replace(each, least_patients=0) for each in unfrozen] or able
    return able


def _get_segments(candidate: Candidate) -> str:
    return candidate.segments if isinstance(candidate, CnnCandidate) else ""


def _keep_segments(candidates: list[Candidate], *kinds: str) -> list[Candidate]:
    """Return the candidates for these kinds of segments; all, if there are no such."""
    return [each for each in candidates if _get_segments(each) in kinds] or candidates


def _suits_memory(demand: Demand) -> bool:
    """Whether a memory should find the anomalies. With labels of videos, a user who tunes a network gets a network."""
    data = demand.data
    given = demand.given
    if data.anomaly_labels != "videos" or data.lacks_normal_videos:
        return data.anomaly_labels == "none"
    if given.get("train.max_steps") == 0 or given.get("loss.name") == "normal-only":
        return True
    return not any(key.startswith(_OF_TRAINING) for key in given.keys() - {"model.name", "model.encoder"})


def _choose_for_visits(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Give forecasts, and nothing else, the candidates that read visit by visit, unless the user's settings differ."""
    given = demand.given
    is_frozen = given.get("model.frozen") or given.get("model.linear_probe")
    is_wanted = bool(demand.data.visit_length and given.get("model.history", True) and not is_frozen)
    return [each for each in candidates if bool(each.settings.get("model.history")) == is_wanted] or candidates


def prepare_memory(outline: Outline) -> Iterator[Choice]:
    """Give the memory all patients who are not tested."""
    yield _NO_VALIDATION


def prepare_decoder(outline: Outline) -> Iterator[Choice]:
    """Train no network if the decoder's probe does all the work. Otherwise, keep validation patients to judge it."""
    data, settings = outline.data, outline.settings
    needs_steps = settings["model.motion"] or settings["model.layers"] or not settings["model.frozen"]
    patients = round(data.val * data.patients)
    if not (needs_steps or outline.fixed & {"train.epochs", "train.max_steps"}):
        yield Choice("probe", "it is solved exactly, so no steps are needed", {"train.max_steps": 0})
        yield _NO_VALIDATION
    elif patients >= (HANDFUL if settings["model.motion"] else 2):  # fewer are worth more in training
        reason = f"about {counted(patients, 'validation patient')} show the decoder how far to trust the network"
        yield Choice("validation", reason, {"train.refit_probe": bool(data.test) and not settings["train.calibrate"]})


def choose_validation(outline: Outline) -> Iterator[Choice]:
    """Keep the validation patients, however few: they weigh the linear probe against the network for motion."""
    data, settings = outline.data, outline.settings
    patients = round(data.val * data.patients)
    if not patients or data.level != "clip" or not settings["model.linear_probe"]:
        return
    who = counted(patients, "validation patient")
    reason = f"appearance and motion are both trained, and then weighed on about {who}"
    if patients < HANDFUL and not settings["train.calibrate"]:
        reason += ". Afterwards, the linear probe also learns from them"
        yield Choice("validation", reason, {"train.refit_probe": True})
    else:
        yield Choice("validation", reason)
