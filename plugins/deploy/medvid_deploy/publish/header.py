"""The header of a published model file: enough to use the model, and nothing about the training cases.

A model file stores its description, a `ModelInfo`, in its header. Before ``push`` publishes the file, or ``export``
writes metadata, `sanitise_model_info` rebuilds that description:

- The `PUBLIC_FIELDS` are copied. Exact frame rates, local version suffixes and fingerprints of data are removed.
- A setting that holds a path is refused unless the user gives a replacement, since paths may name patients.
- A name of an output, class or view is refused if it looks like a date, a DICOM UID or a pseudonym.

A field that the core adds later makes ``push`` fail until someone has decided whether it may be published.
"""

import base64
import dataclasses
import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load

from medvid.runs.weights import index_by_name
from medvid_core.config.sections import build_section
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.models.calibration import Calibration
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, Settings, Weights, resolve

PUBLIC_FIELDS = (
    "name",
    "outputs",
    "clip",
    "synthetic",
    "pictures",  # image statistics for out-of-distribution detection
    "form",  # statistics of the training videos for test-time normalisation
    "depends_on_position",
    "overlap",
    "blends_passes",
    "locates_peaks",
    "alarms",
    "alarm_curves",
    "lesions",
    "shrinkage",
    "class_weights",
    "agreement",
    "constants",
    "training_summary",
)
"""Fields of `ModelInfo` that are published unchanged, besides its `clip_settings`."""

_PUBLIC_POOLING_KEYS = ("pool", "views", "top", "features", "fitted")

UNLISTED_WEIGHTS = "weights that no plugin lists"
"""The placeholder for the name of a user's private weights file."""

_PATH = re.compile(r"[/\\~]|\.(pth?|pyth|ckpt|bin|safetensors|onnx|task|np[yz]|json|ya?ml|csv|txt|png)$", re.IGNORECASE)
"""Matches ``data/a``, ``~`` and ``last.ckpt``. A bare file name counts: training may have run in another folder."""

_IDENTIFIER_PATTERNS = {
    "a pseudonym or hash": r"[0-9a-f]{16}",
    "a date": (
        r"(?<!\d)(19|20)\d\d[-./]?(0[1-9]|1[0-2])[-./]?[0-3]\d(?!\d)"  # 2024-03-17, 20240317
        r"|\b[0-3]?\d[./][0-3]?\d[./](19|20)\d\d\b"  # 17.3.2024, 03/17/2024
    ),
    "a DICOM UID": r"\d+(\.\d+){5}",  # 1.2.840.113619.2.55
}


def sanitise_model_info(info: ModelInfo, path_overrides: Settings, origin: Mapping[str, str]) -> ModelInfo:
    """Return a model's description without private details. The model gives the same predictions with it.

    Args:
        info: as in the model file.
        path_overrides: ``model.KEY`` and ``preprocess.KEY`` → the value to publish in place of a path.
        origin: the weights it started from, see `describe_initial_weights`.

    Raises:
        ConfigError: a setting holds a path, an override is not for a path, or a name looks like an identifier.
    """
    _require_known_settings(info, path_overrides)
    preprocess = _sanitise_preprocess(info.preprocess, path_overrides)
    fields: dict[str, Any] = {name: getattr(info, name) for name in (*PUBLIC_FIELDS, *info.clip_settings)}
    fields |= {
        "version": info.version.partition("+")[0],  # a local version names a commit and a day
        "config": _replace_paths("model", info.config, info.spec.config, path_overrides),
        "preprocess": preprocess,
        "fps": tuple(float(f"{rate:.2g}") for rate in info.fps),  # an exact rate could identify a recording
        "added_settings": (),
        "pooling": {key: value for key, value in info.pooling.items() if key in _PUBLIC_POOLING_KEYS},
        "weights": dict(origin),
        "calibration": tuple(map(_anonymise_calibration, info.calibration)),
    }
    if unknown := [item.name for item in dataclasses.fields(info) if item.name not in fields]:
        raise ConfigError(f"Nobody has checked whether {unknown[0]!r} may be published. Upgrade medvid-deploy.")
    public_info = ModelInfo(**fields)
    _reject_identifiers(to_readable_dict(public_info) | {"form": public_info.form.to_dict()})
    return public_info


def _require_known_settings(info: ModelInfo, path_overrides: Settings) -> None:
    """Raise a ConfigError for an override of a setting that does not exist."""
    setting_names = {f"model.{key}" for key in info.config} | {f"preprocess.{key}" for key in info.preprocess}
    unknown_key = next((key for key in path_overrides if key not in setting_names), None)
    if unknown_key:
        raise ConfigError(
            f"{unknown_key} is no setting of this model or its preprocessor.{did_you_mean(unknown_key, setting_names)}"
        )


def _sanitise_preprocess(preprocess: Mapping[str, Any], path_overrides: Settings) -> dict[str, Any]:
    """Return the ``name`` and the settings of a preprocessor, with their paths replaced."""
    settings = dict(preprocess)
    name = settings.pop("name", "")
    if not name:
        return settings
    config_class = registry().get(PreprocessorSpec, name).config
    return {"name": name, **_replace_paths("preprocess", settings, config_class, path_overrides)}


def find_listed_weights(info: ModelInfo) -> Weights | None:
    """Return the published weights that a model started from, if its plugin lists them."""
    return index_by_name(info.spec.card.weights).get(info.weights.get("name", ""))


def describe_initial_weights(info: ModelInfo, sources: Collection[str | None], terms: str = "") -> dict[str, str]:
    """Return `ModelInfo.weights` without the name of any file of the user's; empty for a model trained from scratch.

    Args:
        info: the model.
        sources: the importers through which it got weights, wherever that is recorded; None for any other way.
        terms: their licence according to the user. It is appended to the known terms, and replaces nothing.
    """
    if not (info.weights or sources or terms):
        return {}
    origin = {key: info.weights.get(key, "") for key in ("name", "terms", "trained_on", "datasets")}
    listed_weights = find_listed_weights(info)
    if listed_weights is None:
        origin["name"] = UNLISTED_WEIGHTS
    elif any(source != listed_weights.source for source in sources):
        # Weights also arrived by another route, so another model lies between the listed weights and this one. That
        # model had training data of its own, whose terms are unknown.
        origin["name"] = UNLISTED_WEIGHTS
        origin["terms"] = f"unknown. They build on {listed_weights.name}: {origin['terms']}"
    all_terms = [origin["terms"]] if origin["terms"] else []
    if terms:
        all_terms.append(f"according to the publisher: {terms}")
    return origin | {"terms": "; ".join(all_terms)}


def to_readable_dict(info: ModelInfo) -> dict[str, Any]:
    """Return a description as plain data, to be shown or searched.

    A study pooling that was fitted stores its tensors as base64. They are replaced by their names.
    """
    description = info.to_dict()
    if "fitted" in info.pooling:
        with suppress(SafetensorError, ValueError):  # another plugin's own text is shown and searched as it is
            tensors = load(base64.b64decode(info.pooling["fitted"]))
            description["pooling"]["fitted"] = {"numbers named": sorted(tensors)}
    return description


def _anonymise_calibration(fit: Calibration) -> Calibration:
    """Drop the fingerprint of the data from the text that says on which cases a calibration was fitted.

    Only its beginning, such as ``40 validation cases (32 patients)``, and a closing caveat remain.
    """
    counts = re.match(r"\d+ validation cases \(\d+ patients?\)", fit.cases)
    description = counts[0] if counts else "the publisher's cases"
    if caveat := re.search(r", which also fitted the pooling: it may remain too sure$", fit.cases):
        description += caveat[0]
    return replace(fit, cases=description)


def _replace_paths(
    section: str, values: Mapping[str, Any], config_class: str, path_overrides: Settings
) -> dict[str, Any]:
    """Return settings with each path replaced by the user's override.

    Args:
        section: ``model`` or ``preprocess``.
        values: the settings of that section.
        config_class: the dataclass that defines them, as ``module:name``.
        path_overrides: as in `sanitise_model_info`.

    Raises:
        ConfigError: a path has no override, or an override is for a setting that holds no path.
    """
    defaults = {item.name: item.default for item in dataclasses.fields(resolve(config_class))}
    public_values = dict(values)
    for key, value in values.items():
        name = f"{section}.{key}"
        # A default value is the plugin's, and so reveals nothing about the user's machine.
        is_path = value != defaults.get(key) and _contains_path(value)
        if is_path and name not in path_overrides:
            raise ConfigError(
                f"{name}={value} names a file or folder of this machine, and paths may name patients. Say what it is "
                f"called on the receiver's machine: add {name}=NAME. The file itself is not sent."
            )
        if name in path_overrides and not is_path:
            raise ConfigError(f"{name}={value} is not a path, and push replaces only paths. Omit {name}.")
        public_values[key] = path_overrides.get(name, value)
    if public_values != values:
        build_section(config_class, section, public_values)  # validates them as loading will
    return public_values


def _contains_path(value: Any) -> bool:
    return any(_PATH.search(text) or os.path.exists(text) for text in _iterate_strings(value))


def _iterate_strings(value: Any) -> Iterator[str]:
    """Yield every string in nested plain data, including dictionary keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from _iterate_strings(item)


def _reject_identifiers(description: Mapping[str, Any]) -> None:
    """Reject names of outputs, classes and views that look like identifiers: they come from the user's tables."""
    for field in ("outputs", "pooling", "calibration", "form"):
        for text in _iterate_strings(description[field]):
            for kind, pattern in _IDENTIFIER_PATTERNS.items():
                if re.search(pattern, text):
                    raise ConfigError(
                        f"The model's {field} hold the name {text[:80]!r}, which looks like {kind}. Rename that class, "
                        "column or view in your data, and train again."
                    )
