"""Learned pooling of the videos of a study: a weight for each view, or gated attention (multiple-instance learning).

A study is a *bag* of videos. Both methods are fitted after training, on the predictions and features of the frozen
model for the validation studies, as in stacking (Wolpert, Neural Networks 1992). A network memorises its training
videos, even the uninformative ones, so these cannot show which videos to trust.

| method | module | fits it, and returns its parameters as text | pools one study |
| --- | --- | --- | --- |
| a weight for each view | `by_view` | `fit_views` | `views` |
| gated attention | `by_attention` | `fit_attention` | `attention` |

Both give every video *scores*, whose softmax over the videos weights their predictions; see `scores`.
"""

from medvid_standard.layers.fitted_pooling.by_attention import attention as attention
from medvid_standard.layers.fitted_pooling.by_attention import fit_attention as fit_attention
from medvid_standard.layers.fitted_pooling.by_view import fit_views as fit_views
from medvid_standard.layers.fitted_pooling.by_view import views as views
