"""One measurement group (PS3.16, TID 1501) of a DICOM structured report, while its results are being collected."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from highdicom import sr
from pydicom.sr.codedict import CONCEPTS  # type: ignore[attr-defined]
from pydicom.sr.coding import Code

from medvid_clinic.measurements import METHOD_CODES, EchoQuantity
from medvid_clinic.results.cines import SourceCine


@dataclass
class MeasurementGroup:
    """The contents of a measurement group, collected before it is converted to SR content items.

    Attributes:
        title: its name in the report.
        cines: the videos that its results come from.
        algorithm: the model, which each measurement names.
        comments: warnings and other text.
        numbers: the numeric results.
        classes: the categorical results.
        sites: the anatomical structures that its standard measurements belong to.
    """

    title: str
    cines: Sequence[SourceCine]
    algorithm: sr.AlgorithmIdentification
    comments: list[str] = field(default_factory=list)
    numbers: list[sr.Measurement] = field(default_factory=list)
    classes: list[sr.QualitativeEvaluation] = field(default_factory=list)
    sites: set[str] = field(default_factory=set)

    def add_number(self, name: Code, value: float, unit: Code, method: Code | None = None) -> None:
        """Add a number, rounded to four significant digits."""
        rounded = float(f"{value:.4g}")
        self.numbers.append(sr.Measurement(name, rounded, unit, method=method, algorithm_id=self.algorithm))

    def add_standard_quantity(self, quantity: EchoQuantity, value: float, method: str = "") -> None:
        """Add a known quantity with its standard LOINC code, which depends on the method of measurement."""
        method_code = _load_coding_scheme("DCM")[METHOD_CODES[method]] if method else None
        self.add_number(
            _load_coding_scheme("LN")[quantity.codes[method]],
            value,
            Code(quantity.unit, "UCUM", quantity.unit),
            method_code,
        )
        self.sites.add(quantity.site)


@functools.cache
def _load_coding_scheme(name: str) -> dict[str, Code]:
    """Return the codes that DICOM lists for a coding scheme, by value."""
    concepts: Any = CONCEPTS[name].values()
    return {value: Code(value, name, meaning) for concept in concepts for value, (meaning, _) in concept.items()}
