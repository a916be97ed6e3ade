"""Human-readable output of training, evaluation and prediction: HTML reports, overlay videos and console summaries."""
