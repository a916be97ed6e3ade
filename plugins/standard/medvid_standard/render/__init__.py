"""Helpers for HTML and plots, with which a plugin adds to medvid's pages. All text that they are given is escaped."""

from medvid.formatting import number
from medvid.reports.render.figures import render_figures
from medvid.reports.render.pages import render
from medvid.reports.render.plots import plot
from medvid.reports.render.tables import TextTable as Table

__all__ = ["Table", "number", "plot", "render", "render_figures"]
