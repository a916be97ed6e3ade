"""Find out how to call a user's metric function, and whether a higher value is better.

Libraries disagree on what a metric takes: probabilities or classes, one mask or a batch, tensors or arrays. A function
that gets the wrong format often returns a wrong number instead of failing. So `MetricCall` tests the function before
it scores real predictions.

- ``call.py``: `MetricCall`, the entry point
- ``synthetic.py``: a ground truth with a perfect and several poor predictions, on which the function is tested
- ``forms.py``: the candidate *forms*, which convert medvid's predictions and targets to the function's arguments
- ``convention.py``: calls the function in one form, with either tensors or NumPy arrays
- ``behaviour.py``: the tests, such as whether transposing the masks changes the value
- ``choosing.py``: chooses one convention by the results of these tests
"""

from medvid.own.metric_forms.call import MetricCall

__all__ = ["MetricCall"]
