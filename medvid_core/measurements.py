"""Measurements of a video, such as volumes and heartbeats. Tables, HTML pages and ``serve`` show these records."""

import math
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, ClassVar

_UNITS_IN_COLUMNS = str.maketrans({"%": "percent", "°": "deg", "²": "2"})


@dataclass(frozen=True)
class Value:
    """A number that was measured in a video, or the reason why it is withheld.

    Attributes:
        name: such as ``edv``.
        value: NaN if it is withheld.
        unit: such as ``ml``, ``%`` or ``mm²``; empty for a count or a ratio.
        title: its name for readers. Without one, it appears only in the tables.
        decimals: the number of decimal places that a page shows.
        withheld: why there is no value, in words that continue "because …".
        remark: a few words that pages show beside it, such as the spread and the number behind a mean.
        frames: those in which it was measured; empty for the whole video.
        caution: a warning that says why this value may be wrong.
        caveats: sentences on the general limitations of its method.
    """

    name: str
    value: float = math.nan
    unit: str = ""
    title: str = ""
    decimals: int = 1
    withheld: str = ""
    remark: str = ""
    frames: Sequence[int] = ()
    caution: str = ""
    caveats: Sequence[str] = ()

    @property
    def column(self) -> str:
        """Its name in the tables, which ends with the unit, as in ``edv_ml``."""
        return "_".join([self.name, *re.findall(r"\w+", self.unit.translate(_UNITS_IN_COLUMNS))])

    def describe(self) -> str:
        """Format the value with its unit and remark, as a page shows it."""
        if self.withheld or self.value is None or math.isnan(self.value):  # JSON turns NaN into None
            return f"withheld, because {self.withheld or 'it is undefined'}"
        tokens = (f"{self.value:z.{self.decimals}f}", self.unit, self.remark)
        return " ".join(filter(None, tokens)).replace(" °", "°")


@dataclass(frozen=True, kw_only=True)
class Event:
    """Something that happens in a video, such as a beat. A subclass may add fields, and name its own `TABLE`.

    It may also have a static method ``join_videos``, which gets a list of such events for each video of a study, and
    returns the `Measurements` of them together. ``evaluate`` then compares these with a value that the study states.

    Attributes:
        label: what it is.
        start_frame: its first frame, counted from 0.
        end_frame: its last frame.
    """

    TABLE: ClassVar[str] = "events.csv"

    label: str
    start_frame: int
    end_frame: int

    @property
    def row(self) -> dict[str, Any]:
        """Its row of the table."""
        return asdict(self)


@dataclass(frozen=True)
class Measurements:
    """What a plugin has measured in a video.

    Attributes:
        values: each is a column of the video's row, unless it is withheld.
        events: each is a row of a table in the video's folder.
        findings: whole sentences that say what was seen.
    """

    values: Sequence[Value] = ()
    events: Sequence[Event] = ()
    findings: Sequence[str] = ()

    @property
    def columns(self) -> dict[str, Any]:
        """The cells of the video's row."""
        return {value.column: value.value for value in self.values if not value.withheld}

    @property
    def tables(self) -> dict[str, list[dict[str, Any]]]:
        """The rows of each table of events, by the name of its file."""
        names = dict.fromkeys(event.TABLE for event in self.events)
        return {name: [event.row for event in self.events if name == event.TABLE] for name in names}

    @property
    def sentences(self) -> list[str]:
        """The findings, then the reasons for withheld values, then the values' warnings.

        Only values with a title are considered, and what the findings already say is not repeated.
        """
        titled_values = [value for value in self.values if value.title]
        findings_text = " ".join(self.findings)

        def is_new(text: str) -> bool:
            return bool(text) and text not in findings_text

        titles_by_reason: dict[str, list[str]] = {}
        for value in titled_values:
            if is_new(value.withheld):
                titles_by_reason.setdefault(value.withheld, []).append(value.title)
        reasons = [f"{'; '.join(titles)}: withheld, because {reason}." for reason, titles in titles_by_reason.items()]
        warnings = [text for value in titled_values for text in (value.caution, *value.caveats) if is_new(text)]
        return [*self.findings, *dict.fromkeys(reasons + warnings)]
