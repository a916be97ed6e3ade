"""``medvid-run calibrate``: probability calibration and decision thresholds."""
