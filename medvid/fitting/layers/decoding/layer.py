"""The layer that turns per-frame class logits, such as those of surgical phases, into a consistent timeline.

Each output has a `SequenceDecoder`. It blends the network's logits with those of linear probes on a frozen encoder's
features. The result, the *evidence* [B,T,K], is decoded by the decoder's Markov chain in one of two ways:

- *filtering* uses only the frames so far, as a stream must (`Decoders.step`);
- *smoothing* uses all frames (`Decoders.forward`, and `Decoders.revise_answers` at the end of a stream).

Axes are B clips, T frames, K classes and D features.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import cast

import torch
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.decoding.decoder import Blend, SequenceDecoder
from medvid.fitting.layers.decoding.memory import StackBuilder, State
from medvid.prediction.capabilities import LIVE_SUFFIX, SINGLE_FRAMES_SUFFIX
from medvid_core.specs import OutputSpec

EVIDENCE = ":evidence"
"""Suffix of an output's name, for the evidence that a streaming step passed to the Markov chain."""


class Decoders(FittedLayer):
    """Decodes each frame-classification output over a recording. It has no effect until it is fitted after training.

    Args:
        outputs: all of the task ``frame_classification``.
        width: the features D of a frozen encoder; 0 if there is none, so that no probe is fitted.
        network_sees_time: whether the network's logits for a frame depend on other frames.
        build_stack: builds the Mamba layers, as medvid-standard's ``MambaStack`` does.
    """

    is_fitted: Tensor

    def __init__(
        self, outputs: Sequence[OutputSpec], width: int, network_sees_time: bool, build_stack: StackBuilder
    ) -> None:
        super().__init__()
        self.outputs = tuple(outputs)
        self.width = width
        self.network_sees_time = network_sees_time
        self.each = nn.ModuleList(SequenceDecoder(width, len(output.classes), build_stack) for output in outputs)
        self.register_buffer("is_fitted", torch.zeros(()))

    def items(self) -> Iterator[tuple[str, SequenceDecoder]]:
        """Yield the name and the decoder of each output."""
        for output, decoder in zip(self.outputs, self.each, strict=True):
            yield output.name, cast(SequenceDecoder, decoder)

    def forward(self, logits: Mapping[str, Tensor], features: Tensor, real: Tensor) -> dict[str, Tensor]:
        """Return the logits [B,T,K] given all frames of a clip. Those that are not ``real`` [B,T] give no evidence."""
        smoothed = {}
        for name, decoder in self.items():
            evidence, _ = decoder(logits[name], features, decoder.begin(features.shape[0]))
            smoothed[name] = decoder.chain.smooth(evidence * real[..., None])
        return smoothed

    def initial_state(self, batch: int) -> State:
        """Return the initial state of ``batch`` streams."""
        return tuple(
            decoder.begin(batch)._replace(memory=decoder.memory.stack.initial_state(batch))
            for _, decoder in self.items()
        )

    def step(self, logits: Mapping[str, Tensor], features: Tensor, state: State) -> tuple[dict[str, Tensor], State]:
        """Continue a stream. Return the outputs and the next state.

        An output ``phase`` gives these entries, each [B,T,K]:

        - ``phase``: the filtered logits.
        - ``phase:evidence``: what `revise_answers` will smooth.
        - ``phase:single-frames``: the probabilities from each frame alone. They come from the probe or, without one,
          from the network. The entry is missing if there is no probe and the network sees other frames too.
        """
        has_probe = bool(self.width)
        outputs = {}
        next_states = []
        for (name, decoder), previous_state in zip(self.items(), state, strict=True):
            evidence, decoder_state = decoder(logits[name], features, previous_state)
            outputs[name + EVIDENCE] = evidence
            outputs[name], _, chain_state = decoder.chain.filter(evidence, decoder_state.chain)
            next_states.append(decoder_state._replace(chain=chain_state))
            if has_probe:
                outputs[name + SINGLE_FRAMES_SUFFIX] = decoder.plain(features).softmax(2)
            elif not self.network_sees_time:
                outputs[name + SINGLE_FRAMES_SUFFIX] = logits[name].softmax(2)
        return outputs, tuple(next_states)

    def revise_answers(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Smooth a whole recording, given the values [T,K] that were collected from its stream; see `ModelSpec`.

        ``phase`` then holds the smoothed probabilities, and ``phase:live`` the streamed ones.
        """
        revised = dict(values)
        for name, decoder in self.items():
            if name in revised:
                evidence = revised.pop(name + EVIDENCE).to(self.is_fitted.device)
                revised[name + LIVE_SUFFIX] = revised[name]
                revised[name] = decoder.chain.smooth(evidence[None])[0].softmax(1).cpu()
        return revised

    def reset(self) -> None:
        """Discard the fit, which is valid only for the network's earlier weights."""
        self.is_fitted.zero_()
        for _, decoder in self.items():
            decoder.set_blend(Blend())
            decoder.chain.reset()
