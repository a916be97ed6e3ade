"""What ``predict`` measures in a video's masks: their scale, their lesions, and the function of the left ventricle."""

from medvid.measuring import gate
from medvid.measuring.heart import measure_ventricle
from medvid.measuring.reasons import Reason
from medvid.prediction.batching.groups import call_in_network_thread
from medvid.prediction.lesions.sizes import measure_lesions
from medvid.system.helpers import map_on_cores
from medvid_core import Measurements, PredictedMasks, Value
from medvid_core.errors import PluginError
from medvid_core.plugins import UPGRADE, registry


def _measure_scale(masks: PredictedMasks) -> Measurements:
    spacing, unscaled = gate.scale_of(masks.case, (masks.read(frame) > 0 for frame in range(masks.case.frames)))
    if spacing and masks.quality and any(map(gate.list_changes, masks.quality.classes)):
        unscaled = Reason.CHANGED
    if spacing is None or unscaled:
        findings = [] if unscaled == Reason.NO_SCALE else [f"Areas are in pixels: {unscaled}."]
        return Measurements([Value("pixel", unit="mm²", withheld=unscaled)], findings=findings)
    return Measurements([Value("pixel", spacing[0] * spacing[1], "mm²")])


def measure_all(masks: PredictedMasks) -> Measurements:
    """Return all that medvid itself measures."""
    answers = [_measure_scale(masks), measure_lesions(masks), measure_ventricle(masks, map_on_cores)]
    return Measurements(
        [value for answer in answers for value in answer.values],
        [event for answer in answers for event in answer.events],
        [finding for answer in answers for finding in answer.findings],
    )


def ask_plugins(masks: PredictedMasks) -> list[Measurements]:
    """Return what each plugin measures. PluginError: an answer is of another type."""
    hook = registry().manager.hook.medvid_measure
    answers: list[Measurements] = call_in_network_thread(lambda: hook(masks=masks)) if hook.get_hookimpls() else []
    for answer in answers:
        if not isinstance(answer, Measurements):
            plugins = " or ".join(each.plugin_name for each in hook.get_hookimpls())
            raise PluginError(
                f"Plugin {plugins} answers medvid_measure with a {type(answer).__name__}, not with Measurements. "
                + UPGRADE
            )
    return answers
