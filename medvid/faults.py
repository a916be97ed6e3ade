"""Collects the errors in a data set, so that they are reported together and similar ones only once."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager

from medvid.remarks import merge_remarks
from medvid_core.errors import DataError, join_truncated

MAX_LISTED_ERRORS = 20
"""Maximum number of errors that are listed; the rest are only counted."""

_MAX_SUMMARY_LINES = 3
_MAX_SUMMARY_LENGTH = 300
"""A summary gives this many reasons if together they have fewer characters than this, and otherwise only the first."""

_PATH_OR_NUMBER = re.compile(r"\S*[/\\]\S*|\S+\.[A-Za-z]\w{1,4}\b|\d+")


class SettingNeededError(DataError):
    """An error in one case that a setting would fix, for all cases at once."""

    def __init__(self, text: str, setting: str = "") -> None:
        super().__init__(text)
        self.setting = setting


def _find_needed_setting(error: BaseException | None) -> str:
    """Return the setting that would fix an error, or an earlier error in its chain; empty if there is none."""
    while error and not isinstance(error, SettingNeededError):
        error = error.__context__
    return error.setting if isinstance(error, SettingNeededError) else ""


@contextmanager
def collect_data_errors() -> Iterator[Callable[[], AbstractContextManager[None]]]:
    """Collect the `DataError` of several checks and raise them as one, so that a user can fix all in one go.

    Yields:
        A function that returns a context manager to wrap around each check. It records the check's `DataError` and
        lets the next check run.

    Raises:
        DataError: at the end, with the messages of all errors; or only the first, if one setting fixes them all.
    """
    errors: list[DataError] = []

    @contextmanager
    def catch_error() -> Iterator[None]:
        try:
            yield
        except DataError as error:
            errors.append(error)

    yield catch_error
    if len(errors) == 1:
        raise errors[0]
    needed_settings = set(map(_find_needed_setting, errors))
    has_common_remedy = len(needed_settings) == 1 and all(needed_settings)
    if len(errors) > 2 and has_common_remedy:
        raise DataError(f"{errors[0]} The same setting applies to {len(errors) - 1} more cases.")
    if errors:
        lines = [f"There are {len(errors)} faults in the data:"]
        lines += [f"  {error}" for error in errors[:MAX_LISTED_ERRORS]]
        if len(errors) > MAX_LISTED_ERRORS:
            lines.append(f"  … and {len(errors) - MAX_LISTED_ERRORS} more")
        raise DataError("\n".join(lines))


def describe_failures(reasons: Mapping[str, str], max_cases: int | None = None) -> list[str]:
    """Return a line for each reason why cases cannot be used, given the reason of each case by its id.

    Reasons that differ only in names of files and in numbers share a line, which gives the first as an example. It
    names all their cases, or at most ``max_cases``.
    """
    groups = merge_remarks((case_id, [_PATH_OR_NUMBER.sub("", reason)]) for case_id, reason in reasons.items())
    lines = []
    for remark in groups:
        first, *others = remark.cases
        example = f"{first}: {reasons[first]}"
        names = join_truncated(remark.cases, max_cases or len(remark.cases))
        lines.append(f"{len(remark.cases)} cases ({names}), all like {example}" if others else example)
    return lines


def summarise_failures(reasons: Mapping[str, str]) -> str:
    """Return the first few lines of `describe_failures` as one sentence for an error; only one if they are long."""
    lines = [line.rstrip(".") for line in describe_failures(reasons, max_cases=5)]
    shown_lines = lines[:_MAX_SUMMARY_LINES]
    if len("".join(shown_lines)) >= _MAX_SUMMARY_LENGTH:
        shown_lines = lines[:1]
    more = f"; and {len(lines) - len(shown_lines)} more" if len(lines) > len(shown_lines) else ""
    return "; ".join(shown_lines) + more


def raise_if_cases_failed(reasons_by_case: Mapping[str, str]) -> None:
    """Raise an error if any videos could not be read, so that they are not skipped silently.

    Raises:
        DataError: with the reason for each.
    """
    if reasons_by_case:
        reasons = "\n".join(f"  {line}" for line in describe_failures(reasons_by_case))
        raise DataError(f"{len(reasons_by_case)} case(s) could not be read and are excluded:\n{reasons}")
