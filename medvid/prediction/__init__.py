"""Inference: from a trained model and a video to a `Prediction`.

1. ``predictor.Predictor.load`` reads the model (``loading``), and `Predictor.open` finds the videos (``videos``).
2. `Videos.by_study` groups them into studies (``studies``), and `Videos.prepare` runs the preprocessor, if any.
3. If the model predicts masks, the ``pipeline`` yields them lazily, in blocks of a few frames (``blocks``). Its steps
   are in ``stages``.
4. `Predictor.conclude` runs the pipeline for all other outputs. It then adds warnings (``cautions``), replaces values
   that are known to be wrong by NaN (``withholding``), and measures the masks (``measures``). `Prediction` is defined
   in ``outcome``.

`Predictor.__call__` keeps the masks in memory. The command ``predict`` (`medvid.apply.predict`) instead writes each
block as soon as it is ready (``writing``), into one folder per case (``case_folders``).
"""
