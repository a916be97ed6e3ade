"""Complete figures as HTML, with which a plugin's task illustrates its results in a report."""

from medvid.reports.render.figures import bland_altman_plot, confusion_plot, scatter_plot

__all__ = ["bland_altman_plot", "confusion_plot", "scatter_plot"]
