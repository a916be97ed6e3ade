"""Per-clip preprocessing: choose the preprocessors that derive the streams which a model needs and the data lack."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from medvid_core.cases import Sample
from medvid_core.errors import ConfigError
from medvid_core.plugins import Registry
from medvid_core.specs import PreprocessorSpec, resolve

LOADED_STREAMS = ("video", "mask")
"""Streams the loader itself makes."""


def plan_steps(registry: Registry, needed: Sequence[str], available: Iterable[str] = ()) -> list[PreprocessingStep]:
    """Return the preprocessors that together provide the needed streams of each clip, in order.

    Args:
        registry: the installed plugins.
        needed: what the model reads.
        available: streams that every case has beside `LOADED_STREAMS`.

    Raises:
        ConfigError: no installed preprocessor provides a stream, several do, or they depend on one another in a circle.
    """
    steps: list[PreprocessingStep] = []
    provided = {*LOADED_STREAMS, *available}

    def provide(stream: str, dependents: tuple[str, ...]) -> None:
        if stream in provided:
            return
        providers = [spec for spec in registry.specs(PreprocessorSpec) if stream in spec.provides]
        clip_providers = [spec for spec in providers if spec.run]
        if not clip_providers and providers and stream not in dependents:
            names = " or ".join(f"preprocess={registry.name_of('preprocessor', spec)}" for spec in providers)
            raise ConfigError(
                f"The model needs the stream {stream!r}, which the data lack and no chosen preprocessor makes. "
                f"Set {names}."
            )
        if not clip_providers or stream in dependents:
            raise ConfigError(
                f"The stream {stream!r} is needed, which the data lack and no installed preprocessor provides. Use "
                "data that hold it for every case."
            )
        if len(clip_providers) > 1:
            names = ", ".join(provider.name for provider in clip_providers)
            raise ConfigError(
                f"The stream {stream!r} is provided by several preprocessors: {names}. Uninstall all but one."
            )
        spec = clip_providers[0]
        for required in spec.requires:
            provide(required, (*dependents, stream))
        steps.append(PreprocessingStep(resolve(spec.run), resolve(spec.config)()))
        provided.update(spec.provides)

    for stream in needed:
        provide(stream, ())
    return steps


@dataclass(frozen=True)
class PreprocessingStep:
    """One preprocessor, ready to run."""

    run: Callable[[Sample, Any], Sample]
    config: Any

    def __call__(self, sample: Sample) -> Sample:
        """Return the sample with the provided streams added."""
        return self.run(sample, self.config)
