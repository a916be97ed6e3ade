"""The networks of CNN-Mamba and its baselines. Each function here combines a timm encoder with a temporal network."""

from medvid_cnn_mamba.config import CNNConfig, CNNGRUConfig, CNNMambaConfig, CNNTCNConfig, CNNTransformerConfig
from medvid_cnn_mamba.network.decoded import DecodedNet
from medvid_cnn_mamba.network.forecast import ForecastNet
from medvid_cnn_mamba.network.memory import MemoryNet
from medvid_cnn_mamba.network.video import MultiStageNet, VideoNet
from medvid_core.specs import OutputSpec
from medvid_standard.layers import DilatedStack, GRUStack, MambaStack, NoStack, TransformerStack

Outputs = tuple[OutputSpec, ...]


def build_cnn_mamba(config: CNNMambaConfig, outputs: Outputs) -> VideoNet | ForecastNet | MemoryNet:
    """Build CNN-Mamba."""
    if config.anomaly == "memory":
        return MemoryNet(config, outputs)
    stack = MambaStack(
        config.width, config.layers, config.state_size, config.bidirectional, config.dropout, config.scan_backend
    )
    if config.decoder:
        return DecodedNet(config, outputs, stack)
    network_class = ForecastNet if config.anomaly == "forecast" else VideoNet
    return network_class(config, outputs, stack)


def build_cnn(config: CNNConfig, outputs: Outputs) -> VideoNet:
    """Build the per-frame network with pooling."""
    return VideoNet(config, outputs, NoStack())


def build_cnn_gru(config: CNNGRUConfig, outputs: Outputs) -> VideoNet:
    """Build the recurrent baseline."""
    return VideoNet(config, outputs, GRUStack(config.width, config.layers, config.dropout))


def build_cnn_transformer(config: CNNTransformerConfig, outputs: Outputs) -> VideoNet:
    """Build the attention baseline."""
    stack = TransformerStack(config.width, config.layers, config.heads, config.longest, config.dropout)
    return VideoNet(config, outputs, stack)


def build_cnn_tcn(config: CNNTCNConfig, outputs: Outputs) -> MultiStageNet:
    """Build the multi-stage temporal convolutional network."""
    return MultiStageNet(config, outputs, DilatedStack(config.width, config.layers, config.dropout))
