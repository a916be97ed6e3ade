"""What ``predict`` measures in a video's masks: their scale, their lesions, and the function of the left ventricle."""

from medvid.measuring.heart import measure_ventricle
from medvid.measuring.pixel_spacing import find_pixel_spacing, list_scale_changes
from medvid.measuring.reasons import Reason
from medvid.prediction.batching.groups import call_in_network_thread
from medvid.prediction.lesions.sizes import measure_lesions
from medvid.system.helper_threads import map_on_cores
from medvid_core import Measurements, PredictedMasks, Value
from medvid_core.errors import PluginError
from medvid_core.plugin_checks import UPGRADE_ADVICE
from medvid_core.plugins import registry


def _measure_scale(masks: PredictedMasks) -> Measurements:
    """Return the area of one pixel in mm², or the reason why the scale is unknown or unreliable."""
    spacing, no_scale_reason = find_pixel_spacing(
        masks.case, (masks.read(frame) > 0 for frame in range(masks.case.frames))
    )
    if spacing and masks.quality and any(map(list_scale_changes, masks.quality.classes)):
        no_scale_reason = Reason.CHANGED
    if spacing is None or no_scale_reason:
        findings = [] if no_scale_reason == Reason.NO_SCALE else [f"Areas are in pixels: {no_scale_reason}."]
        return Measurements([Value("pixel", unit="mm²", withheld=no_scale_reason)], findings=findings)
    return Measurements([Value("pixel", spacing[0] * spacing[1], "mm²")])


def measure_builtin(masks: PredictedMasks) -> Measurements:
    """Return medvid's built-in measurements: the pixel scale, the lesions and the left ventricle."""
    results = [_measure_scale(masks), measure_lesions(masks), measure_ventricle(masks, map_on_cores)]
    return Measurements(
        [value for result in results for value in result.values],
        [event for result in results for event in result.events],
        [finding for result in results for finding in result.findings],
    )


def measure_with_plugins(masks: PredictedMasks) -> list[Measurements]:
    """Call the hook ``medvid_measure`` of every plugin. Raises `PluginError` if one returns the wrong type."""
    hook = registry().manager.hook.medvid_measure
    results: list[Measurements] = call_in_network_thread(lambda: hook(masks=masks)) if hook.get_hookimpls() else []
    for result in results:
        if not isinstance(result, Measurements):
            plugins = " or ".join(implementation.plugin_name for implementation in hook.get_hookimpls())
            raise PluginError(
                f"Plugin {plugins} returns a {type(result).__name__} from medvid_measure, not Measurements. "
                + UPGRADE_ADVICE
            )
    return results
