"""Check the views that a model asks for against those in a table of studies, and report how the table is used.

A view is the kind of a video within a study, such as A4C. ``view_counts`` holds the table's number of videos of each
view, for example ``{"A4C": 120, "A2C": 95, "": 3}``, where the empty name counts the videos without a view.
"""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from medvid_core.config.settings import check_setting
from medvid_core.errors import ConfigError, did_you_mean, shell_quote


def select_views(requested: Sequence[str] | None, view_counts: Counter[str], table: Path | None) -> tuple[str, ...]:
    """Return the views to use, in order: the ``requested`` ones, or for None all those of the table.

    Raises:
        ConfigError: no view is requested, none of them is in the table, or one is misspelt.
    """
    views = tuple(view_counts if requested is None else requested)
    named_views = [view for view in view_counts if view]
    if named_views and not views:
        views_setting = shell_quote(f"model.views=[{','.join(named_views)}]")
        root_setting = shell_quote(f"dataset.root={table}")
        raise ConfigError(
            f"No views of the studies are named. To read a study as one case, give --model probe {views_setting}. Any "
            f"model can read each video as a case: dataset=manifest {root_setting}"
        )
    # External data may lack some of the views, but a misspelt name is a mistake.
    has_known_view = any(view in view_counts for view in views)
    has_misspelt_view = any(_is_misspelt(view, view_counts) for view in views)
    requirement = f"a list of views in the table's column view: {', '.join(named_views) or 'it has none'}"
    check_setting(has_known_view and not has_misspelt_view, "model.views", list(views), requirement)
    return views


def _is_misspelt(view: str, view_counts: Counter[str]) -> bool:
    """Return whether the table lacks this view, but has one that differs only in case or surrounding spaces."""
    if view in view_counts:
        return False
    return any(view.casefold().strip() == known.casefold().strip() for known in view_counts)


def describe_view_usage(views: Sequence[str], view_counts: Counter[str], num_used: int) -> list[str]:
    """Return a note that ``num_used`` of the table's videos are used, and one for each view that the table lacks."""
    videos_per_view = ", ".join(f"{view}: {view_counts[view]}" for view in views)
    notes = [f"The studies use {num_used} of {view_counts.total()} videos ({videos_per_view})."]
    unused_views = set(view_counts) - set(views)
    for view in views:
        if view not in view_counts:
            notes.append(f"No study has the view {view!r}.{did_you_mean(view, unused_views)}")
    return notes
