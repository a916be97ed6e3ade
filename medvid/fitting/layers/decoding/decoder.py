"""Blend the per-frame scores of the network and the probes into the evidence for the Markov chain."""

from typing import NamedTuple

import torch
from torch import Tensor, nn

from medvid.fitting.layers.decoding.chain import MarkovChain
from medvid.fitting.layers.decoding.memory import MambaRefiner, StackBuilder, State
from medvid.fitting.layers.decoding.probe import FrameProbe, subtract_running_mean

_NORMAL_START_LOG_ODDS = 7.0
"""The log-odds, before any frame is seen, that a recording begins as the training recordings do."""


class Blend(NamedTuple):
    """The weights of a decoder's components. By default, only the network is used.

    Attributes:
        network: the factor on the network's logits.
        probe: the factor on the probe's logits.
        relative: 1 if the probe may use features relative to the recording's running mean, and otherwise 0.
        memory: the fraction of the evidence that comes from Mamba.
        strength: the factor on all evidence, which weighs it against the chain's prior on the order of classes.
    """

    network: float = 1.0
    probe: float = 0.0
    relative: float = 0.0
    memory: float = 0.0
    strength: float = 1.0


class FrameLogits(NamedTuple):
    """Logits [B,T,K] of the network, of the probe of single frames, and of the probe of relative features."""

    network: Tensor
    plain: Tensor
    relative: Tensor


class DecoderState(NamedTuple):
    """The state of a stream. Its size is constant.

    Attributes:
        total: the sum of the features so far, [B,1,D].
        frames: the number of frames so far, [B,1,1].
        from_start: the chain's state if the recording began as usual, [B,S].
        from_anywhere: its state if the recording began anywhere, [B,S].
        usual_start: the log-odds that the recording began as usual, [B,1].
        chain: the state of the chain that gives the predictions, [B,S].
        memory: Mamba's state; None if all frames come at once.
    """

    total: Tensor
    frames: Tensor
    from_start: Tensor
    from_anywhere: Tensor
    usual_start: Tensor
    chain: Tensor
    memory: State | None = None


class SequenceDecoder(nn.Module):
    """The temporal decoder of one output.

    `score`, `blend_scores` and `apply_mamba` compute the evidence, which ``chain`` then decodes.
    """

    blend: Tensor

    def __init__(self, width: int, classes: int, build_stack: StackBuilder) -> None:
        super().__init__()
        self.width = width
        self.plain = FrameProbe(width, classes)
        self.relative = FrameProbe(width, classes)
        self.memory = MambaRefiner(classes, build_stack)
        self.chain = MarkovChain(classes)
        self.register_buffer("blend", torch.tensor(Blend()))

    def set_blend(self, blend: Blend) -> None:
        """Store the weights of the components."""
        self.blend.copy_(torch.tensor(blend))

    def begin(self, batch: int) -> DecoderState:
        """Return the state before the first frame, without Mamba's."""
        return DecoderState(
            total=self.blend.new_zeros(batch, 1, self.width),
            frames=self.blend.new_zeros(batch, 1, 1),
            from_start=self.chain.begin(batch, anywhere=0.0),
            from_anywhere=self.chain.begin(batch, anywhere=1.0),
            usual_start=self.blend.new_full((batch, 1), _NORMAL_START_LOG_ODDS),
            chain=self.chain.begin(batch),
        )

    def forward(self, logits: Tensor, features: Tensor, state: DecoderState) -> tuple[Tensor, DecoderState]:
        """Return the evidence [B,T,K] for the network's logits [B,T,K] and the encoder's features [B,T,D]."""
        scores, state = self.score(logits.float(), features.float(), state)
        evidence, state = self.blend_scores(scores, state)
        return self.apply_mamba(evidence, state)

    def score(self, logits: Tensor, features: Tensor, state: DecoderState) -> tuple[FrameLogits, DecoderState]:
        """Apply both probes."""
        if not self.width:
            return FrameLogits(logits, torch.zeros_like(logits), torch.zeros_like(logits)), state
        relative = self.relative(subtract_running_mean(features, state.total, state.frames))
        total = state.total + features.sum(1, keepdim=True)
        state = state._replace(total=total, frames=state.frames + features.shape[1])
        return FrameLogits(logits, self.plain(features), relative), state

    def blend_scores(self, scores: FrameLogits, state: DecoderState) -> tuple[Tensor, DecoderState]:
        """Blend the scores into evidence [B,T,K].

        Relative features make any beginning look like the usual one. So they are weighted by the probability, judged
        from the plain features, that the recording did begin as usual.
        """
        network_weight, probe_weight, relative_weight, _, strength = self.blend.unbind()
        _, normal_start_likelihood, from_start = self.chain.filter(strength * scores.plain, state.from_start)
        _, late_start_likelihood, from_anywhere = self.chain.filter(strength * scores.plain, state.from_anywhere)
        usual_start = state.usual_start + (normal_start_likelihood - late_start_likelihood).cumsum(1)  # log-odds
        relative_fraction = relative_weight * usual_start.sigmoid()[..., None]
        probe_logits = scores.plain + relative_fraction * (scores.relative - scores.plain)
        state = state._replace(from_start=from_start, from_anywhere=from_anywhere, usual_start=usual_start[:, -1:])
        return network_weight * scores.network + probe_weight * probe_logits, state

    def apply_mamba(self, evidence: Tensor, state: DecoderState) -> tuple[Tensor, DecoderState]:
        """Blend in Mamba's output, and scale the evidence for the chain."""
        *_, memory_weight, strength = self.blend.unbind()
        mamba_logits, mamba_state = self.memory(evidence, state.memory)
        blended = evidence + memory_weight * (mamba_logits - evidence)
        return strength * blended, state._replace(memory=mamba_state)
