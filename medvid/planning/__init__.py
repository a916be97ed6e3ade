"""Automatic configuration (``preset=auto``): choose a network and its settings from the data and the time budget.

1. `dataset_statistics` describes the data, and `machine` describes the hardware.
2. `suitable` selects the model's candidates (networks with their recipes) that fit the task and the user's settings.
3. `options` fits each candidate to the budget, and `ranking` orders the results. The cost model is a chain of classes:
   `ClipSampling` (how clips are cut), `Workload` (time and memory) and `Schedule` (how the budget is divided).
4. `benchmarking` times a few real steps, which correct the cost model.
5. `choices` turns the best option into settings, each with its reason. `planner` runs these steps.
"""
