"""The arguments of the set-up."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from medvid.training.resume import ResumeState
from medvid_core.config.resolved import ResolvedConfig
from medvid_core.plugins import Registry


@dataclass(frozen=True, kw_only=True)
class Start:
    """Everything from which a session is built, once its settings are final.

    Attributes:
        composed: the settings of the run.
        registry: the installed plugins.
        directory: the folder of the run.
        past: what the resumed run remembers; None for a new run.
        weights: a model file whose weights training starts from.
        source: the importer that reads that file; None if it is a model file of medvid.
    """

    composed: ResolvedConfig
    registry: Registry
    directory: Path
    past: ResumeState | None = None
    weights: Path | None = None
    source: str | None = None
