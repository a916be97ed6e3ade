"""Published methods (``train.method``): the training settings of a paper, and how a run's settings differ from them.

`add_method` applies a method's settings while a configuration is resolved. The user or the planner may then override
some, so `describe_method` lists every difference from the paper, for the run's record and reports.

``published.py`` completes the paper's settings, and ``differences.py`` compares the run with them.
"""

from collections.abc import Mapping
from typing import Any

from medvid.formatting import counted
from medvid.settings.layers import Layers
from medvid.settings.method.differences import TrainingLength, format_epochs, get_base_model_name, iterate_differences
from medvid.settings.origins import Origin, OriginKind
from medvid.settings.parsing import expand_short_keys
from medvid.settings.resolved import ResolvedConfig
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import ModelSpec, PublishedMethod


def find_method(model: ModelSpec, name: object) -> PublishedMethod:
    """Return the method of this name.

    Raises:
        ConfigError: the model has none of that name.
    """
    methods = {method.name: method for method in model.methods}
    if not methods:
        raise ConfigError(f"The model {model.name} has no published method. Leave train.method out.")
    if str(name) not in methods:
        remedy = did_you_mean(str(name), methods).strip() or f"Choose one of {', '.join(methods)}."
        raise ConfigError(f"The model {model.name} has no method {name!r}. {remedy}")
    return methods[str(name)]


def add_method(layers: Layers, method: PublishedMethod) -> None:
    """Add the settings of a method. The precision is left to the plan, and pseudo-labelling is off by default."""
    settings = {key: value for key, value in expand_short_keys(method.settings).items() if key != "train.precision"}
    layers.add({"train.unlabelled": False, **settings}, Origin(OriginKind.METHOD, (method.name,)))


def describe_method(resolved: ResolvedConfig, length: TrainingLength | None = None) -> dict[str, Any] | None:
    """Return the record of a run's method and of the run's differences from it, or None if it follows no method.

    The ``length`` is known only once the training clips are listed. A record looks like this::

        name: the value of train.method
        source: the paper
        differences: ["train.epochs=20 instead of 100 (command line)"]
        changed_network: "unet"                                 # only if a derived model has altered this network
        without_origins: ["train.epochs=20 instead of 100"]     # so that two runs can be compared
    """
    method = resolved.method
    if method is None:
        return None
    origin_by_sentence = dict(iterate_differences(resolved, method, length))
    differences = [f"{sentence} ({origin})" if origin else sentence for sentence, origin in origin_by_sentence.items()]
    record = {"name": method.name, "source": method.source, "differences": differences}
    if resolved.model.change:
        record["changed_network"] = get_base_model_name(resolved.model)
    record["without_origins"] = list(origin_by_sentence)
    return record


def summarise_method(method: Mapping[str, Any]) -> str:
    """Summarise the result of `describe_method` in one line. After training, ``epochs`` has a number for each run."""
    length = f" for {format_epochs(*method['epochs'])}" if "epochs" in method else ""
    network = f" on a changed {method['changed_network']}" if "changed_network" in method else ""
    differences = counted(len(method["differences"]), "difference")
    return f"the method of {method['source']}{network}{length}, with {differences}"
