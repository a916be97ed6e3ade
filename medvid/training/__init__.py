"""The pipeline steps of a training run. `medvid.run` calls them in this order:

1. `planner` resolves the settings and the initial weights of a `request`, or reads those of a stopped run.
2. `outcome` reserves the run's folder and creates the `RunSetup`: settings, folder and device, but no data yet.
3. `cohort` loads the cases, and `setup` builds the network with its loss, optimiser and scorer. Together, they form the
   `Session`, which plugins and post-training fits receive.
4. `begin` writes the run's first files, or loads a checkpoint. `trainer` builds the `Trainer`, which is the
   input of the training loop in `medvid_core.training`.
5. `finish` runs the post-training fits, scores the model and writes the report. `outcome` records how the run ended.
"""
