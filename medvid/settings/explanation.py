"""The output of ``--print-config``: the chosen settings, then the applicable defaults. ``--config`` can read it."""

from medvid.settings.method import describe_method, summarise_method
from medvid.settings.origins import COMMAND_LINE, DEFAULT
from medvid.settings.parsing import format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET
from medvid.system.console import open_console
from medvid_core.errors import shell_quote
from medvid_core.tasks import get_task

_ALWAYS_FIRST = ("model.name", "dataset.name", "dataset.root", "preset")
_SEGMENTATION_KEYS = (
    *("clip.patch", "train.unlabelled", "train.unlabelled_data", "train.partial_classes"),
    *("train.lesions", "train.lesion_threshold", "train.lesion_level"),
)
_NON_SEGMENTATION_KEYS = (
    *("clip.windows", "clip.rate", "clip.rare_share", "train.max_windows", "train.calibrate", "train.shrink"),
    *("train.refit_probe", "train.motion_share", "train.false_alarms_per_hour"),
    *("evaluate.prevalence", "evaluate.consecutive", "study.pool"),
)


def explain_settings(resolved: ResolvedConfig) -> str:
    """Return a line for each setting, with its origin. Without ``--verbose``, inapplicable defaults are omitted."""
    origins = resolved.origins
    values = resolved.settings
    lines = {key: f"{f'{key}={format_value(value)}':<40}  # {origins[key]}" for key, value in values.items()}
    user_keys = dict.fromkeys([*_ALWAYS_FIRST, *(key for key in lines if origins[key] == COMMAND_LINE)])
    automatic_keys = [key for key in lines if key not in user_keys and origins[key] != DEFAULT]
    default_keys = [key for key in lines if key not in user_keys and origins[key] == DEFAULT]
    with open_console("train") as printer:
        hidden_keys = set() if printer.verbose else _find_inapplicable(resolved).intersection(default_keys)
    blocks = {
        "what you have chosen": [lines[key] for key in user_keys],
        "the plan": _explain_plan(resolved),
        "the published method": _explain_method(resolved),
        "what was chosen for you": [lines[key] for key in automatic_keys],
        "defaults": [lines[key] for key in default_keys if key not in hidden_keys],
    }
    texts = ["\n".join([f"## {title}", *block]) for title, block in blocks.items() if block]
    if hidden_keys:
        texts.append(f"## {len(hidden_keys)} more settings cannot apply to this run; --verbose shows them")
    return "\n#\n".join(texts)


def _explain_plan(resolved: ResolvedConfig) -> list[str]:
    if resolved.plan is None:
        return []
    lines = [f"# {choice.topic}: {choice.reason}" for choice in resolved.plan.choices]
    if weights := resolved.plan.weights:
        lines.append(f"# weights: with --config, add --weights {shell_quote(weights)}")
    return lines


def _explain_method(resolved: ResolvedConfig) -> list[str]:
    method = describe_method(resolved)
    if method is None:
        return []
    return [f"# {summarise_method(method)}", *(f"# - {difference}" for difference in method["differences"])]


def _find_inapplicable(resolved: ResolvedConfig) -> set[str]:
    """Return the keys that have no effect with this model and the other settings, whatever the data hold."""
    config = resolved.config
    clip = config.clip
    augment = config.augment
    optimizer = config.optimizer.name
    schedule = config.schedule.name
    is_mask_task = [get_task(name).belongs_to == "pixel" for name in resolved.model.tasks]
    applies = {
        **dict.fromkeys(_SEGMENTATION_KEYS, any(is_mask_task)),
        **dict.fromkeys(_NON_SEGMENTATION_KEYS, not all(is_mask_task)),
        "clip.per_case": clip.sampling in ("random", "equispaced"),
        "clip.per_still": clip.sampling == "random",
        "clip.overlap": clip.blend == "mean" and clip.frames > 1,
        "clip.numerosity": clip.max_numerosity > 0,
        "augment.crop_side": augment.crop > 0,
        "augment.affine": bool(augment.rotation_deg or augment.scale or augment.translate),
        "augment.blur_sigma": augment.blur > 0,
        "augment.gamma_range": bool(augment.gamma or augment.scanner),
        "augment.colour_per_frame": any((augment.brightness, augment.contrast, augment.saturation, augment.sharpness)),
        "augment.transform": bool(augment.transform),
        "split.fold": bool(config.split.file),
        "optimizer.betas": optimizer in ("adam", "adamw", "muon"),
        "optimizer.momentum": optimizer in ("sgd", "madgrad", "muon"),
        "schedule.final_lr": schedule in ("cosine", "poly"),
        "schedule.unit": schedule in ("cosine", "poly"),
        "schedule.power": schedule == "poly",
        "schedule.gamma": schedule == "step",
        "schedule.every": schedule == "step",
        "train.minutes": config.preset == AUTO_PRESET,
        "train.measure": config.preset == AUTO_PRESET,
        "train.trainable": bool(resolved.model.trainable),
        "train.method": bool(resolved.model.methods),
        "train.short_run": resolved.method is not None,
        "train.temporal_clips": bool(getattr(config.model.config, "temporal_stage", False)),
        "train.video_shares": config.train.shrink,
        "evaluate.map": False,  # only the command evaluate takes it
        "evaluate.prompt": bool(resolved.model.prompts),
        "study.top": config.study.pool == "top",
        "study.features": config.study.pool == "attention",
    }
    return {key for key, is_applicable in applies.items() if not is_applicable}
