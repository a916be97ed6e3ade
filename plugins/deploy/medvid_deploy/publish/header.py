"""What the header of a published model file says: enough to use the model, and nothing about its cases.

The header is built anew from the fields that are named here. A field that the core adds later stops the push until
someone has decided whether it may leave.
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
from medvid_core.models.info import Calibration, ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, Settings, Weights, resolve

UNCHANGED = (
    "name",
    "outputs",
    "clip",
    "synthetic",
    "pictures",
    "form",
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
"""Fields of `ModelInfo` that leave as they are, besides its `clip_settings`."""

UNNAMED = "weights that no plugin lists"
"""Stands for the name of the user's own file."""

_PATH = re.compile(r"[/\\~]|\.(pth?|pyth|ckpt|bin|safetensors|onnx|task|np[yz]|json|ya?ml|csv|txt|png)$", re.IGNORECASE)
"""A bare file name counts too: training may have run in another folder than push does."""

_TELLING = {
    "a pseudonym or hash": r"[0-9a-f]{16}",
    "a date": r"(?<!\d)(19|20)\d\d[-./]?(0[1-9]|1[0-2])[-./]?[0-3]\d(?!\d)|\b[0-3]?\d[./][0-3]?\d[./](19|20)\d\d\b",
    "a DICOM UID": r"\d+(\.\d+){5}",
}


def public(info: ModelInfo, stated: Settings, origin: Mapping[str, str]) -> ModelInfo:
    """Return the description of a model as it may leave; it gives the same predictions.

    Args:
        info: as in the model file.
        stated: ``model.KEY`` and ``preprocess.KEY`` → the value to publish in place of a path.
        origin: the weights it started from, see `origin_of`.

    Raises:
        ConfigError: a setting holds a path, another one is stated, or a name looks like an identifier.
    """
    known = {f"model.{key}" for key in info.config} | {f"preprocess.{key}" for key in info.preprocess}
    if wrong := next((key for key in stated if key not in known), None):
        raise ConfigError(f"{wrong} is no setting of this model or its preprocessor.{did_you_mean(wrong, known)}")
    preprocess = dict(info.preprocess)
    if name := preprocess.pop("name", ""):
        config = registry().get(PreprocessorSpec, name).config
        preprocess = {"name": name, **_without_paths("preprocess", preprocess, config, stated)}
    fields: dict[str, Any] = {name: getattr(info, name) for name in (*UNCHANGED, *info.clip_settings)}
    fields |= {
        "version": info.version.partition("+")[0],  # a local version names a commit and a day
        "config": _without_paths("model", info.config, info.spec.config, stated),
        "preprocess": preprocess,
        "fps": tuple(float(f"{rate:.2g}") for rate in info.fps),  # an exact rate tells one recording from all others
        "added_settings": (),
        "pooling": {k: v for k, v in info.pooling.items() if k in ("pool", "views", "top", "features", "fitted")},
        "weights": dict(origin),
        "calibration": tuple(map(_counted_only, info.calibration)),
    }
    if unknown := [item.name for item in dataclasses.fields(info) if item.name not in fields]:
        raise ConfigError(f"Nobody has checked whether {unknown[0]!r} may be published. Upgrade medvid-deploy.")
    found = ModelInfo(**fields)
    _refuse_identifiers(readable(found) | {"form": found.form.to_dict()})
    return found


def listed(info: ModelInfo) -> Weights | None:
    """Return the published weights that a model started from, if its plugin lists them."""
    return index_by_name(info.spec.card.weights).get(info.weights.get("name", ""))


def origin_of(info: ModelInfo, sources: Collection[str | None], terms: str = "") -> dict[str, str]:
    """Return `ModelInfo.weights` without the name of any file of the user's; empty for a model trained from scratch.

    Args:
        info: the model.
        sources: the importers through which it got weights, wherever that is recorded; None for any other way.
        terms: what the user says of their licence; it is added to what is known, and replaces nothing.
    """
    if not (info.weights or sources or terms):
        return {}
    found = {key: info.weights.get(key, "") for key in ("name", "terms", "trained_on", "datasets")}
    known = listed(info)
    if known is None:
        found["name"] = UNNAMED
    elif any(source != known.source for source in sources):  # another model lies between, with data of its own
        found |= {"name": UNNAMED, "terms": f"unknown. They build on {known.name}: {found['terms']}"}
    said = [found["terms"], terms and f"according to the publisher: {terms}"]
    return found | {"terms": "; ".join(filter(None, said))}


def readable(info: ModelInfo) -> dict[str, Any]:
    """Return a description as plain data, with the names in a fitted pooling in place of its packed numbers."""
    found = info.to_dict()
    if "fitted" in info.pooling:
        with suppress(SafetensorError, ValueError):  # another plugin's own text is shown and searched as it is
            found["pooling"]["fitted"] = {"numbers named": sorted(load(base64.b64decode(info.pooling["fitted"])))}
    return found


def _counted_only(fit: Calibration) -> Calibration:
    """Keep the counts of the cases on which a calibration was fitted, and drop the fingerprint of their data."""
    counts = re.match(r"\d+ validation cases \(\d+ patients?\)", fit.cases)
    caveat = re.search(r", which also fitted the pooling: it may remain too sure$", fit.cases)
    return replace(fit, cases=(counts[0] if counts else "the publisher's cases") + (caveat[0] if caveat else ""))


def _without_paths(section: str, values: Mapping[str, Any], config: str, stated: Settings) -> dict[str, Any]:
    """Return settings with the names that the user stated for paths; other paths and other changes are refused."""
    defaults, found = {item.name: item.default for item in dataclasses.fields(resolve(config))}, dict(values)
    for key, value in values.items():
        name = f"{section}.{key}"
        is_path = value != defaults.get(key) and any(_PATH.search(t) or os.path.exists(t) for t in _texts(value))
        if is_path and name not in stated:
            raise ConfigError(
                f"{name}={value} names a file or folder of this machine, and paths may name patients. Say what it is "
                f"called on the receiver's machine: add {name}=NAME. The file itself is not sent."
            )
        if name in stated and not is_path:
            raise ConfigError(f"{name}={value} is no path, and push replaces paths only. Leave out {name}.")
        found[key] = stated.get(name, value)
    if found != values:
        build_section(config, section, found)  # as the receiver will
    return found


def _texts(value: Any) -> Iterator[str]:
    """Yield every text in plain data, keys too."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from _texts(item)


def _refuse_identifiers(described: Mapping[str, Any]) -> None:
    """Refuse names of outputs, classes and views that look like identifiers: they come from the user's tables."""
    for field in ("outputs", "pooling", "calibration", "form"):
        for text in _texts(described[field]):
            if kind := next((kind for kind, pattern in _TELLING.items() if re.search(pattern, text)), None):
                raise ConfigError(
                    f"The model's {field} hold the name {text[:80]!r}, which looks like {kind}. Rename that class, "
                    "column or view in your data, and train again."
                )
