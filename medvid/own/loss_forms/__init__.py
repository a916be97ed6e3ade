"""Find out which target format a user's loss ``(logits, target)`` expects, and detect common mistakes in it.

- ``form.py``: `LossForm`, one format of the target
- ``probe.py``: `LossProbe`, which calls the loss on synthetic perfect and wrong predictions
- ``choosing.py``: chooses the form
- ``checking.py``: rejects a loss that expects probabilities, or that is really a score
- ``gradients.py``: tests whether the loss has a gradient, and whether a batch may be split into micro-batches
"""

from medvid.own.loss_forms.checking import check_loss
from medvid.own.loss_forms.choosing import choose_form
from medvid.own.loss_forms.form import LossForm, encode_one_hot, takes_all_heads
from medvid.own.loss_forms.gradients import has_gradient, is_mean_of_samples
from medvid.own.loss_forms.probe import LossProbe

__all__ = [
    "LossForm",
    "LossProbe",
    "check_loss",
    "choose_form",
    "encode_one_hot",
    "has_gradient",
    "is_mean_of_samples",
    "takes_all_heads",
]
