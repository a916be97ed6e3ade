"""Post-hoc fitting: components that are fitted after the training loop, such as probes, calibration and thresholds.

``steps.py`` lists the steps in their order. ``patients.py`` has what they share: holding out patients, and testing
whether a component beats the simpler alternative, since only then is it kept.
"""
