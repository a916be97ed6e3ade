"""What a candidate knows when it makes its own choices."""

from __future__ import annotations

from dataclasses import dataclass

from medvid_core.specs import Settings
from medvid_standard.planning.survey import Survey


@dataclass(frozen=True, kw_only=True)
class Outline:
    """The plan for a candidate, before the candidate's own choices; see `Candidate.inspect`.

    Attributes:
        data: the survey of the data.
        patients: the number of training patients.
        settings: all settings by dotted key, with those of the candidate and the user, and with the planned
            ``clip.size``, ``clip.frames``, ``clip.stride`` and ``clip.patch``.
        fixed: the keys that the user, the initial weights or the candidate have set, and that no choice can change.
    """

    data: Survey
    patients: int
    settings: Settings
    fixed: frozenset[str] = frozenset()
