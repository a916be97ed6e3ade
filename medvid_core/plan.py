"""What a model's plugin returns when it chooses settings from the data; see `Candidate.inspect`.

A choice with the topic ``validation`` replaces the plan's own, unless the run needs validation.
"""

from dataclasses import dataclass, field

from medvid_core.specs import Settings


@dataclass(frozen=True)
class Choice:
    """One decision of a plan.

    Attributes:
        topic: what is decided, in one word.
        reason: what was chosen and why, for people.
        settings: by dotted key.
    """

    topic: str
    reason: str
    settings: Settings = field(default_factory=dict)
