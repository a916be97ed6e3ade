"""A vocabulary of structures, views, findings and measurements with their aliases, and heuristics on class names.

Data sets spell the same thing differently. `find_term` maps ``LV``, ``lv_endo`` and ``Left Ventricle`` to one `Term`,
so that measurements find their class, and DICOM results their code. The other functions guess from a class name alone
whether it is a lesion, an organ, one side of the body, or the healthy class.

An alias means the same as its term. Whatever needs judgement (is ``patient`` the same as ``abnormal``?) is left to
the user: see `medvid.evaluation.mapping`.
"""

import itertools
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from medvid_core.specs import OutputSpec


LESION_METRICS = ("dice-present", "lesions-found", "empty-frames-marked", "false-alarms-a-minute")

_LATERALITY = re.compile(r"(left|right|sinist|dext)\w*|[lr]t?|sin|dex", re.IGNORECASE)
"""A word for a side of the body, such as ``left``, ``L``, ``Rt`` or ``sinister``."""

_LESION = re.compile(
    r"(lesion|tumou?r|mass|polyp|nodule|cyst|ulcer|cancer|metastas[ie]s|[a-z]{3,}oma|benign|malign\w*)s?"
    r"|(neo|hyper|dys)plas\w+"
)
"""A word for a lesion, such as ``polyps``, ``adenoma`` or ``dysplastic``."""

_NOT_A_LESION = {"no", "not", "normal", "healthy", "stroma"}  # stroma merely ends in -oma
_ORGANS = {"artery", "bladder", "gallbladder", "glottis", "head", "kidney", "liver", "lung", "nerve", "ovary"}
_ORGANS |= {"pancreas", "placenta", "prostate", "pupil", "spleen", "thyroid", "tongue", "uterus", "vein"}
_ORGANS |= {"atrium", "heart", "ventricle"}

_NEGATION = re.compile(r"(no|non|not|without)\b|un(?=affected|injured|impaired|remarkable)")
_HEALTHY = re.compile(r"\b(normal|healthy|controls?|ctrl|hc|typical|well|intact|gesund|background)\b")
_ABSENT = {"negative", "neg", "absent", "none", "false"}

Kind = Literal["structure", "view", "finding", "number"]


@dataclass(frozen=True)
class Term:
    """One entry of the vocabulary.

    Attributes:
        kind: its category.
        name: medvid's name, such as ``lv``.
        meaning: in words; for a code, the meaning that DICOM gives it (PS3.16).
        code: SNOMED CT, coding scheme ``SCT``; empty if there is none.
        aliases: other names; the meaning is one, too.
    """

    kind: Kind
    name: str
    meaning: str
    code: str
    aliases: tuple[str, ...]


# Each row holds the name, the meaning, the SNOMED CT code and the aliases, which are separated by spaces.
_TABLE: dict[Kind, tuple[tuple[str, str, str, str], ...]] = {
    "structure": (
        (
            "lv",
            "Left ventricle",
            "87878005",
            "lv-cavity lv-endo lv-endocardium lv-blood-pool endo endocardium left-ventricle left-ventricular-cavity",
        ),
        ("myo", "Left ventricle myocardium", "49848007", "myocardium lv_myo lv_myocardium epicardium"),
        ("la", "Left atrium", "82471001", ""),
        ("rv", "Right ventricle", "53085002", "rv_cavity"),
        ("ra", "Right atrium", "73829009", ""),
        ("aorta", "Aorta", "15825003", ""),
        ("lvot", "Left ventricle outflow tract", "13418002", "left_ventricular_outflow_tract"),
        ("septum", "Interventricular septum", "589001", "ivs ventricular_septum"),
        ("mitral_valve", "Mitral valve", "91134007", ""),
        ("aortic_valve", "Aortic valve", "34202007", ""),
        ("tricuspid_valve", "Tricuspid valve", "46030003", ""),
        ("pulmonary_valve", "Pulmonary valve", "39057004", "pulmonic_valve"),
        ("pericardium", "Pericardium", "76848001", ""),
        ("pericardial_cavity", "Pericardial cavity", "25489000", ""),
        ("ivc", "Inferior vena cava", "64131007", ""),
    ),
    "view": (
        ("a4c", "Apical four chamber", "399214001", "4ch ap4 a4ch apical_4_chamber four_chamber 4_chamber"),
        ("a2c", "Apical two chamber", "399232001", "2ch ap2 a2ch apical_2_chamber two_chamber 2_chamber"),
        (
            "a3c",
            "Apical long axis",
            "399339008",
            "3ch ap3 a3ch alax apical_3_chamber apical_three_chamber three_chamber 3_chamber",
        ),
        ("plax", "Parasternal long axis", "399139001", "parasternal_long"),
        ("psax", "Parasternal short axis", "399306005", "parasternal_short sax"),
        ("psax_mv", "Parasternal short axis at the mitral valve level", "399036006", "psax_mitral"),
        ("psax_pm", "Parasternal short axis at the papillary muscle level", "399271003", "psax_papillary"),
        ("psax_av", "Parasternal short axis at the aortic valve level", "399239005", "psax_aortic"),
        ("subcostal", "Subcostal long axis", "399310008", "sc s4c"),
        ("suprasternal", "Suprasternal long axis", "399106004", "ssn"),
    ),
    "finding": (
        ("aortic_stenosis", "Aortic stenosis", "60573004", "as"),
        ("mitral_regurgitation", "Mitral regurgitation", "48724000", "mitral_regurg"),
        ("aortic_regurgitation", "Aortic regurgitation", "60234000", "aortic_regurg aortic_insufficiency"),
        ("tricuspid_regurgitation", "Tricuspid regurgitation", "111287006", "tricuspid_regurg"),
        ("pulmonary_hypertension", "Pulmonary hypertension", "70995007", "pah"),
        ("atrial_septal_defect", "Atrial septal defect", "70142008", "asd"),
        ("stemi", "ST elevation myocardial infarction", "401303003", ""),
        ("wall_motion_abnormality", "Regional wall motion abnormality", "", "rwma"),
        ("pericardial_effusion", "Pericardial effusion", "373945007", ""),
        ("tamponade", "Cardiac tamponade", "35304003", ""),
    ),
    "number": (
        ("ejection_fraction", "Left ventricular ejection fraction", "", "ef lvef"),
        ("edv", "Left ventricular end-diastolic volume", "", "lvedv end_diastolic_volume"),
        ("esv", "Left ventricular end-systolic volume", "", "lvesv end_systolic_volume"),
        ("lvidd", "Left ventricular internal diameter in diastole", "", "lvedd"),
        ("lvids", "Left ventricular internal diameter in systole", "", "lvesd"),
        ("ivsd", "Interventricular septum thickness in diastole", "", "septal_thickness"),
        ("lvpwd", "Left ventricular posterior wall thickness in diastole", "", "inf_lat_thickness"),
    ),
}

TERMS = tuple(
    Term(kind, name, meaning, code, tuple(aliases.split()))
    for kind, rows in _TABLE.items()
    for name, meaning, code, aliases in rows
)


def fold_name(name: str) -> str:
    """Return a name without case, and without spaces, ``_``, ``.`` and ``-`` between words; ``-1`` and ``1-2`` stay."""
    letter = r"[^\W\d_]"
    after_letter = rf"(?<={letter})[\s_.-]+(?=\w)"  # as in lv_endo or grade-2
    between_digit_and_letter = rf"(?<=\d)[\s_-]+(?={letter})"  # as in 4-chamber
    return re.sub(f"{after_letter}|{between_digit_and_letter}", "", name.strip().casefold())


_BY_NAME = {fold_name(name): entry for entry in TERMS for name in (entry.name, entry.meaning, *entry.aliases)}


def find_term(name: str, kind: Kind | None = None) -> Term | None:
    """Return the term that a name stands for, however it is spelt; None if there is none, or none of this kind.

    CardiacUDC's ``4`` is the apical four-chamber view only if a view is asked for.
    """
    if kind == "view" and name == "4":
        name = "a4c"
    entry = _BY_NAME.get(fold_name(name))
    return entry if entry is not None and kind in (None, entry.kind) else None


def has_laterality(outputs: Iterable[OutputSpec]) -> bool:
    """Return whether an output or class is named left or right. Heart chambers do not count: they are not symmetric."""
    names = [name for output in outputs for name in (output.name, *output.classes) if not find_term(name)]
    return any(_LATERALITY.fullmatch(word) for name in names for word in _split_words(name))


def _split_words(name: str) -> list[str]:
    """Split a name at anything but letters, and at capitals: ``LKidney_upper`` gives L, Kidney and upper."""
    return re.findall("[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)


def is_lesion_name(name: str) -> bool:
    """Whether a class is named as a lesion, as ``non_neoplastic_polyp`` is, but not ``non-tumour``."""
    words = re.findall("[a-z]+", name.lower())
    affirmed = [word for previous_word, word in itertools.pairwise(["", *words]) if previous_word != "non"]
    return _NOT_A_LESION.isdisjoint(words) and any(map(_LESION.fullmatch, affirmed))


def is_non_lesion_name(name: str) -> bool:
    """Whether a class is known anatomy, or is named as healthy or by a negation."""
    words = re.findall("[a-z]+", name.lower())
    is_negated_or_healthy = not {"non", *_NOT_A_LESION}.isdisjoint(words)
    return is_organ_name(name) or (is_negated_or_healthy and not is_lesion_name(name))


def is_organ_name(name: str) -> bool:
    """Whether a class is known anatomy, as ``thyroid_gland`` is, but not ``thyroid_nodule``."""
    is_anatomy = find_term(name, "structure") or not _ORGANS.isdisjoint(re.findall("[a-z]+", name.lower()))
    return bool(is_anatomy) and not is_lesion_name(name)


def is_ejection_fraction_name(name: str) -> bool:
    """Whether a number is an ejection fraction, as ``LVEF``, ``next_ef`` and ``ef_biplane`` are."""
    as_own_word = r"(?i:(?<![a-z])([lr]v)?ef(?![a-z]))"  # lvef or next_ef, but not left
    in_camel_case = r"(?<![A-Z])([LR]V)?EF(?![A-Z])"  # biplaneEF
    spelt_out = r"(?i:ejection.?fraction)"
    mentions_ef = any(re.search(pattern, name) for pattern in (as_own_word, in_camel_case, spelt_out))
    is_difference = re.search("delta|change|diff", name.lower())
    return mentions_ef and not is_difference


def rate_health(name: str) -> int:
    """Return how clearly a class is named as the absence of a finding.

    The ratings are 3 for ``normal`` or ``negative``, 2 for ``no_polyp`` or ``normal_mucosa``, 1 for ``benign_nodule``,
    and 0 for ``polyp`` or ``not_normal``.
    """
    phrase = " ".join(_split_words(name)).lower()
    if _HEALTHY.fullmatch(phrase) or phrase in _ABSENT:
        return 3
    is_negated = bool(_NEGATION.match(phrase))
    mentions_health = bool(_HEALTHY.search(phrase))
    if is_negated != mentions_health:  # the two cancel out, as in "not normal"
        return 2
    return 1 if "benign" in phrase.split() else 0


def find_normal(classes: Iterable[str]) -> int:
    """Return the index of the healthiest class; the first in case of a tie. Of two classes, the other is positive."""
    ratings = list(map(rate_health, classes))
    return ratings.index(max(ratings))


def find_background(classes: Iterable[str]) -> int:
    """Return the index of the frame class that means "no event"; -1 if there is none."""
    names = list(classes)
    if "background" in names:  # the exact spelling comes first
        return names.index("background")
    folded_names = list(map(fold_name, names))
    if "background" in folded_names:
        return folded_names.index("background")
    if sorted(folded_names) == ["absent", "present"]:
        return folded_names.index("absent")
    return -1
