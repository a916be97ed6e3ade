"""The plan of ``preset=auto``: settings chosen from the data, each with its reason."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from medvid.settings.removed import drop_removed_settings
from medvid_core.plan import Choice


@dataclass(frozen=True)
class Plan:
    """The planner's decisions about a run.

    Attributes:
        choices: the decisions, in the order in which they are shown.
        weights: the name, in the model's card, of the weights to start from; empty: the user's, or random ones.
        notes: messages for the user, for example that weights could not be downloaded.
        timings: the machine's benchmark results, and the run's ``expected`` time; empty if nothing was measured.
    """

    choices: tuple[Choice, ...] = ()
    weights: str = ""
    notes: tuple[str, ...] = ()
    timings: Mapping[str, Any] = field(default_factory=dict)

    def to_dict(self) -> dict[str, Any]:
        """Return plain data, as the record of a run holds it."""
        return asdict(self)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> Plan:
        """Read plain data back, without the settings that no longer exist."""
        choices = []
        for choice in (Choice(**stored) for stored in data["choices"]):
            choices.append(replace(choice, settings=drop_removed_settings(choice.settings)))
        return Plan(tuple(choices), data["weights"], tuple(data["notes"]), data.get("timings", {}))
