# The defaults of release 0.8.0, for a config.yaml or a model file that states no format of its settings.
# Such a file gets the value below for each setting that it lacks, whatever the default is today.
#
# The table lists the settings that a stored file can lack. These are all settings of the models, since `create_model`
# stored only some, and the other settings that are younger than their section or component.
#
# Never change a value. For a new setting, add the value with which medvid behaves as release 0.8.0 did.

augment:
  wide: 0.0
  sector: 0.0
  deform: 0.0
  scanner: 0.0
  variants: 0
  skip_encoder: 0.0
  contraction: 0.0
  transform: ""

clip:
  windows: 0
  patch: []
  adapt: null
  balance_positions: false
  rate: 0.0
  rare_share: 0.0
  per_still: 0

evaluate:
  model_labelled: false
  frames_alone: 0
  changed_cases: 0

split:
  keep_shared: true
  keep_ids: true
  same_ids: null
  keep_folders: true

train:
  minutes: null
  calibrate: false
  tf32: null
  cudnn_benchmark: null
  measure: null
  refit_probe: false
  motion_share: null
  shrink: false
  video_shares: []
  cache_gb: null
  temporal_steps: null
  temporal_clips: 32
  unlabelled: null
  unlabelled_data: ''
  partial_classes: []
  false_alarms_per_hour: 1.0
  lesions: null
  lesion_threshold: 0.0
  lesion_level: 0.0
  feature_precision: 'no'
  max_train_cases: 0
  max_val_cases: 0
  max_windows: 0
  max_clips_per_case: 0
  method: ''
  short_run: null

dataset medvid-encoders/studies:
  accept_guesses: true
  mask_empty: ''
  mask_first_frame: -1
  unmarked: auto
  subjects: []
  observers: []
  min_likelihood: 0.0
  series_column: ''
  horizon: ''

dataset medvid-standard/vtus: &masks
  accept_guesses: true
  mask_sparse: false
  mask_empty: ''
  mask_first_frame: -1

dataset medvid-standard/manifest: &manifest
  accept_guesses: true
  mask_empty: ''
  mask_first_frame: -1
  unmarked: auto
  subjects: []
  observers: []
  min_likelihood: 0.0
  series_column: ''
  horizon: ''

dataset medvid-standard/buv:
  <<: *masks

dataset medvid-standard/polyps:
  <<: *masks

dataset medvid-standard/ovarian:
  <<: *masks

dataset medvid-standard/vos:
  <<: *masks

dataset medvid-standard/videos:
  <<: *masks
  stills: null

dataset medvid-standard/paired:
  accept_guesses: true

dataset medvid-standard/predicted-masks:
  accept_guesses: true

dataset medvid-standard/annotations:
  accept_guesses: true
  tags: ''
  labels: []
  untagged: ''
  unmarked: auto
  timeline_fps: 0.0
  landmarks: false
  stills: null

dataset medvid-standard/class-folders:
  stills: null

model medvid-cnn-mamba/cnn: &cnn
  encoder: resnet18
  width: 256
  layers: 4
  motion: false
  motion_width: 64
  time_gaps: false
  history: false
  pooling: mean
  dropout: 0.0
  drop_path: 0.0
  frozen_norm: false
  frozen: false
  linear_probe: false
  encoder_size: 0
  motion_size: 0
  frame_gain: 0.1
  probe_stride: 0

model medvid-cnn-mamba/snn: &snn
  widths: [32, 64, 128, 256]
  depth: 1
  width: 256
  recurrent: true
  tau: 2.0
  readout_tau: 4.0
  dropout: 0.0

model medvid-cnn-mamba/cnn-mamba:
  <<: *cnn
  motion: true
  state_size: 16
  bidirectional: false
  anomaly: head
  scan_backend: auto
  decoder: false

model medvid-cnn-mamba/cnn-gru:
  <<: *cnn
  layers: 2

model medvid-cnn-mamba/cnn-transformer:
  <<: *cnn
  heads: 8
  longest: 128

model medvid-cnn-mamba/cnn-tcn:
  <<: *cnn
  layers: 8
  stages: 4
  stage_width: 64

model medvid-cnn-mamba/r2plus1d:
  width: 64
  blocks: [2, 2, 2, 2]
  dropout: 0.0

model medvid-cnn-mamba/cnn-snn:
  <<: *snn
  analog_stages: 1

model medvid-encoders/probe:
  encoder: dinov2-s
  tuning: frozen
  rank: 8
  window: 0
  colours: published
  target_encoder: true
  cache: float32
  head: attentive
  features: auto
  grid: 4
  width: 128
  layers: 2
  heads: 4
  crop: published
  views: []
  clips: 1
  view_stride: 0
  view_dropout: 0.1
  scan_backend: auto
  linear_probe: false

model medvid-encoders/segmenter:
  encoder: dinov2-s
  tuning: frozen
  rank: 8
  window: 0
  colours: published
  target_encoder: true
  cache: float32
  width: 64
  details: true

model medvid-encoders/masked-autoencoder:
  encoder: videomae-b
  window: 0
  mask_ratio: 0.9
  normalise_targets: true

model medvid-medivista-sam/medivista-sam:
  wiring: paper
  variant: vit_b
  grid: null
  temporal: true
  cross_frame: true
  adapter: true
  mlp_residual: false
  sam_positions: false
  up_path: mhca
  cross_branch: true
  low_rank: 32
  prompt_rate: 0.0
  checkpointing: false
  frozen: false
  jitter: 0.0
  full_resolution: false
  pixel_attention: false
  colour: false
  temporal_stage: false
  start: published

model medvid-medivista-sam/sam2-video:
  weights: ''
  variant: ''
  image_size: 1024
  prompt_from: mask

model medvid-medivista-sam/sam3-video:
  weights: ''
  words: []

model medvid-standard/unet: &unet
  in_channels: 3
  channels: [32, 64, 128, 256, 512]
  residual_units: 2
  dropout: 0.0
  time: none
  neighbours: 2
  encoder: ''
  coarsest: 32
  standardise: false
  full_resolution: false
  local_contrast: false

model medvid-standard/unet-points:
  <<: *unet

model medvid-two-stream/two-stream:
  trunk: slow_r50
  width: 64
  blocks: []
  scratch: false
  dropout: 0.5
  compat: false
  inputs: [rgb, flow]
  flow_trunk: ''
  fusion: separate
  shuffled: false

model medvid-two-stream/cnn-lstm:
  trunk: resnet50
  input: rgb
  features: 300
  hidden: 512
  layers: 2

model medvid-two-stream/attention-branch:
  trunk: slow_r50
  width: 64
  blocks: []
  scratch: false
  dropout: 0.5
  compat: false
  input: rgb

model medvid-two-stream/cross-attention:
  trunk: slow_r50
  width: 64
  blocks: []
  scratch: false
  dropout: 0.5
  compat: false
  input: rgb
  context: mask

model medvid-vivim/vivim:
  variant: mit_b3
  in_channels: 3
  depths: []
  widths: []
  heads: [1, 2, 5, 8]
  reductions: [8, 4, 2, 1]
  decoder_width: null
  mamba_depths: [2, 2, 2, 2]
  state_size: 16
  conv_width: 4
  expansion: 2
  encoder_drop_path: 0.1
  mamba_drop_path: 0.0
  mamba_drop_path_by: layer
  map_dropout: 0.0
  decoder_dropout: 0.1
  channel_dropout: 0.0
  edge: false
  edge_head: released
  details: 0
  frames: null
  scan_backend: auto
  encoder: ''
  coarsest: 32
  standardise: false
  full_resolution: false
  local_contrast: false
  clip_maximum: false
  mamba_start: published
  shuffle_frames: false
  clip_statistics: false
  temporal_stage: false
  causal: false
  start: published
  scans: [forward, backward, spatial]
  mixer: mamba

preprocessor medvid-two-stream/gait:
  rate: 0.0
  needs_walk: false
