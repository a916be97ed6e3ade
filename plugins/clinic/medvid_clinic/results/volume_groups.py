"""The groups "Measured in masks" of a DICOM structured report: ejection fraction and volumes of the left ventricle.

Each measured cine (video) gets a single-plane group, with the values that the tables also have. For each stress stage,
including rest, a two- and a four-chamber cine get a biplane group, computed as for ``biplane.csv``. Of several cines of
a view, the one with the longest ventricle is taken.

``findings.discs`` describes the ventricle for Simpson's method: [end diastole, end systole], each with the diameters of
`NUM_DISCS` discs and then the length, in mm. A value is *withheld* if it must not be reported; ``withheld`` says why.
"""

from collections.abc import Iterator, Sequence

import numpy as np
from highdicom import sr

from medvid.measuring.heart import join_views, pair_views
from medvid.measuring.ventricle import NUM_DISCS
from medvid.prediction.agreement import Agreement, find_biases, warn_of_measurements
from medvid.prediction.withholding import Withheld
from medvid_clinic.measurements import EDV, EF, ESV
from medvid_clinic.results.cines import SourceCine
from medvid_clinic.results.findings import CaseFindings, StoredFindings
from medvid_clinic.results.measurement_group import MeasurementGroup
from medvid_core import Value

_TITLE = "Measured in masks"


def build_volume_groups(
    entries: Sequence[CaseFindings], algorithm: sr.AlgorithmIdentification, agreement: Agreement
) -> list[MeasurementGroup]:
    """Return the single-plane groups, and then the biplane groups.

    ``agreement`` says how well the model's measurements agreed with the reference when the model was tested.
    """
    groups = [_build_single_plane_group(entry, algorithm, agreement) for entry in entries if entry.findings.values]
    groups += [_build_biplane_group(pair, algorithm, agreement) for pair in _iterate_biplane_pairs(entries)]
    return groups


def _iterate_biplane_pairs(entries: Sequence[CaseFindings]) -> Iterator[list[CaseFindings]]:
    """Yield the four- and the two-chamber view of each stress stage that has both."""
    entries_by_stage: dict[str, list[CaseFindings]] = {}
    for entry in entries:
        if entry.findings.discs:
            entries_by_stage.setdefault(entry.cines[0].stage, []).append(entry)
    for stage_entries in entries_by_stage.values():
        views = [entry.cines[0].view for entry in stage_entries]
        end_diastolic_discs = [entry.findings.discs[0] for entry in stage_entries]
        ventricle_lengths = [discs[NUM_DISCS] for discs in end_diastolic_discs]
        if pair := pair_views(views, ventricle_lengths):
            two_chamber, four_chamber = pair
            yield [stage_entries[four_chamber], stage_entries[two_chamber]]


def _build_single_plane_group(
    entry: CaseFindings, algorithm: sr.AlgorithmIdentification, agreement: Agreement
) -> MeasurementGroup:
    findings, (cine,) = entry
    values = findings.values
    group = _create_group([entry], algorithm)
    group.comments += [f"{value.title}: {value.describe()}." for value in values if value.name not in ("edv", "esv")]
    group.comments += _list_warnings(values, agreement, column_prefix="")
    _add_volumes(group, values, method=cine.view)
    group.comments.append(_describe_measured_frames(findings, cine))
    return group


def _build_biplane_group(
    pair: Sequence[CaseFindings], algorithm: sr.AlgorithmIdentification, agreement: Agreement
) -> MeasurementGroup:
    four_chamber, two_chamber = pair
    measurements = join_views(np.array(four_chamber.findings.discs), np.array(two_chamber.findings.discs))
    # Values that were biased when the model was tested are withheld.
    withholding = Withheld(find_biases(agreement, biplane=True))
    values = list(withholding.erase_values(measurements).values)
    group = _create_group(pair, algorithm)
    group.comments += _list_warnings(values, agreement, column_prefix="biplane/")
    _add_volumes(group, values, method="biplane")
    group.comments += [_describe_measured_frames(findings, cine) for findings, (cine,) in pair]
    return group


def _create_group(entries: Sequence[CaseFindings], algorithm: sr.AlgorithmIdentification) -> MeasurementGroup:
    """Return a group without results, whose comments are the cautions of its cines."""
    cines = [entry.cines[0] for entry in entries]
    cautions = dict.fromkeys(caution for entry in entries for caution in entry.findings.cautions)
    return MeasurementGroup(_TITLE, cines, algorithm, comments=list(cautions))


def _list_warnings(values: Sequence[Value], agreement: Agreement, column_prefix: str) -> list[str]:
    """Return the values' own warnings, and then those from the model's test, which names values by their column."""
    own_warnings = dict.fromkeys(text for value in values for text in (*value.caveats, value.caution) if text)
    reported_columns = [column_prefix + value.column for value in values if not value.withheld]
    return [*own_warnings, *warn_of_measurements(agreement, reported_columns)]


def _add_volumes(group: MeasurementGroup, values: Sequence[Value], method: str) -> None:
    """Add the ejection fraction and the end-diastolic and end-systolic volumes, or the reason for withholding them."""
    ef = _find_value(values, "ejection_fraction")
    edv = _find_value(values, "edv")
    esv = _find_value(values, "esv")
    for quantity, value in ((EF, ef), (EDV, edv), (ESV, esv)):
        if not value.withheld:
            group.add_standard_quantity(quantity, value.value, method)
    if edv.withheld:
        group.comments.append(f"No {'ejection fraction or ' if ef.withheld else ''}volumes: {edv.withheld}.")
    elif esv.withheld:
        group.comments.append(f"No end-systolic volume: {esv.withheld}.")


def _describe_measured_frames(findings: StoredFindings, cine: SourceCine) -> str:
    """Say in which frames the ventricle is largest and smallest. DICOM counts frames from 1."""
    largest, smallest = _find_value(findings.values, "ejection_fraction").frames
    return f"{cine.view.upper()}: largest in frame {largest + 1}, smallest in frame {smallest + 1}."


def _find_value(values: Sequence[Value], name: str) -> Value:
    return next(value for value in values if value.name == name)
