"""Tell the two forms of `Candidate.inspect` apart."""

from __future__ import annotations

import inspect

from medvid_core.specs import Candidate, resolve


def inspects_videos(candidate: Candidate) -> bool:
    """Whether a candidate's function takes the training cases and the settings, instead of an outline."""
    return bool(candidate.inspect) and list(inspect.signature(resolve(candidate.inspect)).parameters) != ["outline"]
