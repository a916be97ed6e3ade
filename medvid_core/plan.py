"""The plan of ``preset=auto``: settings chosen from the data, each with its reason. A plugin makes it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from medvid_core.specs import Settings

if TYPE_CHECKING:
    from medvid_core.config.resolved import ResolvedConfig

__all__ = ["Choice", "Plan", "PlanRequest"]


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


@dataclass(frozen=True)
class Plan:
    """All decisions about a run.

    Attributes:
        choices: in the order in which they are shown.
        weights: the name, in the model's card, of the weights to start from; empty: the user's, or random ones.
        notes: what the user should know, such as weights that could not be had.
        timings: what was measured on the machine, and what is ``expected`` of the run; empty if nothing was measured.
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
        """Read plain data back."""
        choices = tuple(Choice(**choice) for choice in data["choices"])
        return Plan(choices, data["weights"], tuple(data["notes"]), data.get("timings", {}))


@dataclass(frozen=True, kw_only=True)
class PlanRequest:
    """What a plan is made for.

    Attributes:
        draft: the configuration without a plan; its ``weights`` are the user's.
        given: the user's own settings, which the plan leaves alone.
        obtain: gets weights of the model's card by name, or raises a `CheckpointError` that says why it cannot. None
            if the user has chosen the weights, random ones included.
        folds: of a cross-validation; 0 for a single run.
        searches: whether settings or models are compared, so that all must keep the usual validation part.
        rehearse: ``(plan, a few cases, seconds) -> costs`` takes real steps for so many seconds, and leaves no trace.
            The costs are those of one process: ``training_s``, ``loading_s`` and ``clip_gb`` for a clip (infinite if
            the memory runs out), ``reading_s`` and ``forward_s`` for a window, ``encoding_s`` and ``preparing_s`` for
            a frame, ``weights_gb``, and ``compiling_s`` for what only the first steps have taken. On a CPU with
            bfloat16, ``training_bf16_s`` and ``encoding_bf16_s`` repeat two of them in that precision. All processes
            call it together. None if the settings are only printed.
        fetch: gets the `Weights` of a preprocessor, or raises a `CheckpointError`. None if nothing may be downloaded.
        indexing_s: how long listing the cases has taken. The budget pays for that too.
    """

    draft: ResolvedConfig
    given: Settings
    obtain: Callable[[str], object] | None
    folds: int = 0
    searches: bool = False
    rehearse: Callable[..., Mapping[str, float]] | None = None
    fetch: Callable[..., object] | None = None
    indexing_s: float = 0.0


def plan_lines(plan: Mapping[str, Any] | None) -> list[str]:
    """Return the lines that show a plan, given as plain data."""
    return [f"plan     {choice['topic']}: {choice['reason']}" for choice in (plan["choices"] if plan else ())]
