"""A network that carries a state from one window to the next."""

import torch
from torch import nn


class MemoryNetwork(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.name = outputs[0].name
        self.encoder = nn.Sequential(nn.Conv2d(3, 16, 3, padding=1), nn.GELU())
        self.head = nn.Conv2d(32, len(outputs[0].classes), 1)

    def initial_state(self, clips):
        return 0.0

    def step(self, batch, memory):
        logits = []
        for frame in batch["video"].unbind(1):
            features = self.encoder(frame)
            memory = 0.7 * memory + 0.3 * features
            logits.append(self.head(torch.cat([features, memory], 1)))
        return {self.name: torch.stack(logits, 1)}, memory

    def forward(self, batch):
        return self.step(batch, self.initial_state(batch["video"].shape[0]))[0]
