"""The way from a trained model and a video to a `Prediction`.

1. ``predictor.Predictor.load`` reads the model (``loading``), and `Predictor.open` finds the ``videos``.
2. `Videos.by_study` merges them into ``studies``, and `Videos.prepare` runs any preprocessor.
3. If the model predicts masks, the ``pipeline`` yields them in ``blocks``. Its ``stages`` run as these are taken.
4. `Predictor.conclude` runs the pipeline for all other answers. It then adds the ``cautions``,
   withholds what is known to be wrong (``gate``), and ``measures`` the masks. The `Prediction` is in ``outcome``.

`Predictor.__call__` keeps the masks in memory. The command is `medvid.apply.predict`: it writes them as they come
(``writing``), into a folder for each case (``case_folders``).
"""
