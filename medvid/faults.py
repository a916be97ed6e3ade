"""Report all faults in some data at once, and each kind of fault only once."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager

from medvid.remarks import merge_remarks
from medvid_core.errors import DataError, few

MOST_FAULTS = 20
"""Number of faults that are listed; the rest are counted."""

_PATH_OR_NUMBER = re.compile(r"\S*[/\\]\S*|\S+\.[A-Za-z]\w{1,4}\b|\d+")


class SettingNeededError(DataError):
    """A fault of one case that a setting would mend, for all cases at once."""

    def __init__(self, text: str, setting: str = "") -> None:
        super().__init__(text)
        self.setting = setting


def _find_needed_setting(error: BaseException | None) -> str:
    """Return the setting that mends an error, or the error that it passes on; empty if there is none."""
    while error and not isinstance(error, SettingNeededError):
        error = error.__context__
    return error.setting if isinstance(error, SettingNeededError) else ""


@contextmanager
def together() -> Iterator[Callable[[], AbstractContextManager[None]]]:
    """Report all faults in some data at once, not one with every start.

    Yields:
        A context manager for each thing to check. Its `DataError` is kept; the next thing is checked all the same.

    Raises:
        DataError: at the end, with the texts of all errors; or only the first, if one setting mends them all.
    """
    found: list[DataError] = []

    @contextmanager
    def checked() -> Iterator[None]:
        try:
            yield
        except DataError as error:
            found.append(error)

    yield checked
    if len(found) == 1:
        raise found[0]
    settings = set(map(_find_needed_setting, found))
    if len(found) > 2 and len(settings) == 1 and all(settings):
        raise DataError(f"{found[0]} The same setting applies to {len(found) - 1} more cases.")
    if found:
        texts = [f"  {error}" for error in found[:MOST_FAULTS]]
        more = [f"  … and {len(found) - MOST_FAULTS} more"] if len(found) > MOST_FAULTS else []
        raise DataError("\n".join([f"There are {len(found)} faults in the data:", *texts, *more]))


def describe_failures(reasons: Mapping[str, str], most: int | None = None) -> list[str]:
    """Return a line for each reason why cases cannot be used, given the reason of each case by its id.

    Reasons that differ only in names of files and in numbers share a line, which gives the first as an example. It
    names all their cases, or at ``most`` so many.
    """
    alike = merge_remarks((case_id, [_PATH_OR_NUMBER.sub("", reason)]) for case_id, reason in reasons.items())
    lines = []
    for remark in alike:
        first, *others = remark.cases
        example = f"{first}: {reasons[first]}"
        names = few(remark.cases, most or len(remark.cases))
        lines.append(f"{len(remark.cases)} cases ({names}), all like {example}" if others else example)
    return lines


def summarise_failures(reasons: Mapping[str, str]) -> str:
    """Return the first few lines of `describe_failures` as one sentence for an error; only one if they are long."""
    lines = [line.rstrip(".") for line in describe_failures(reasons, most=5)]
    shown = lines[:3] if len("".join(lines[:3])) < 300 else lines[:1]
    more = f"; and {len(lines) - len(shown)} more" if len(lines) > len(shown) else ""
    return "; ".join(shown) + more


def report_failed(failed: Mapping[str, str]) -> None:
    """Refuse to end in silence if videos could not be read.

    Raises:
        DataError: with the reason for each.
    """
    if failed:
        reasons = "\n".join(f"  {line}" for line in describe_failures(failed))
        raise DataError(f"{len(failed)} case(s) could not be read and are left out:\n{reasons}")
