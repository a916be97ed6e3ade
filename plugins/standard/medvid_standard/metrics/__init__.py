"""Metrics of masks, classes, numbers, frames and points.

A metric has a main value, such as ``dice``, and may have *parts*: further values, such as ``dice/lv`` for one class.

Other tools compute some of them differently. Where medvid can give the tool's value, its name follows in brackets.

- medpy pools the distances of both directions for ``hd95`` (``hd95-pooled``). Its ``hausdorff``, ``asd`` and ``assd``
  are the same as ours.
- MONAI skips frames with an empty annotation in ``dice`` and ``jaccard`` (``dice-present``, ``jaccard-present``). Its
  distances are the same as ours, but infinite or NaN if one mask is empty.
- surface-distance places outlines on the edges between pixels, not on their centres.
- nnU-Net pools all pixels of a file in ``dice`` and ``jaccard`` (from ``pixels.csv``).
- DAVIS skips the first and the last frame in ``jaccard``.
- PySODMetrics rescales p to the range from 0 to 1 for ``f-measure``, and uses twice its mean as the threshold. Its
  ``s-measure``, ``weighted-f``, ``stretched-mae`` and E-measures are ours, apart from its rounding to 8 bits.
- scikit-learn and torchmetrics give a ``recall`` of 0 to a predicted class that never occurs (``recall-absent-zero``).
  They give an ``f1`` and a ``precision`` of 0 to a label that never occurs and is never predicted (the mean of our
  parts, with 0 for an empty one).
- torchmetrics counts that recall of 0 in ``balanced-accuracy`` too, and includes the background in ``dice``.
- scikit-learn scores only the positive of two classes in ``f1``, ``precision`` and ``recall`` (a part such as
  ``f1/ill``). Its ``accuracy`` requires all labels of a case to be correct, and its ``kappa`` has no weights by
  default. Its function ``auc`` interpolates linearly, unlike ``average_precision_score`` and ``average-precision``.
- statsmodels computes the standard deviation of ``bland-altman`` with n instead of n - 1.
- MS-TCN skips a class named exactly ``background`` in ``segmental-f1`` and ``edit-score`` (``…-foreground``), but not
  the background class ``SIL`` of the Breakfast data set.
"""
