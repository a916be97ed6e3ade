"""The record in which a model's plugin returns settings that it chose from the data; see `Candidate.inspect`.

The *plan* is medvid's automatic configuration of a run (``preset=auto``). It is a list of `Choice` records, each of
which sets some settings and gives the user the reason. A plugin may add its own.

If a plugin's choice has the topic ``validation``, it replaces medvid's choice on that topic, unless the run needs
validation.
"""

from dataclasses import dataclass, field

from medvid_core.specs import Settings


@dataclass(frozen=True)
class Choice:
    """One decision of a plan.

    Attributes:
        topic: what is decided, in one word.
        reason: what was chosen and why, as shown to the user.
        settings: the chosen settings, by dotted key.
    """

    topic: str
    reason: str
    settings: Settings = field(default_factory=dict)
