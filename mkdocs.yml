site_name: medvid
site_description: Medical video models, published as plugins
docs_dir: docs
strict: true

theme:
  name: material
  language: en
  font: false  # nothing is fetched from elsewhere
  icon:
    logo: material/video-outline
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle:
        icon: material/weather-sunny
        name: Light
  features:
    - content.code.copy
    - navigation.sections
    - navigation.footer
    - navigation.top
    - search.highlight

nav:
  - Start:
      - First model: index.md
      - Install: install.md
      - Upgrading: upgrading.md
      - "Which model?": results.md
      - Troubleshooting: troubleshooting.md
  - Systems:
      - Vivim: systems/vivim.md
      - Vivim for ovarian ultrasound: systems/ovarian.md
      - MediViSTA-SAM: systems/medivista-sam.md
      - Two-stream: systems/two-stream.md
      - CNN-Mamba: systems/cnn-mamba.md
  - Data:
      - Your own data: how-to/own-data.md
      - Train on the files of an annotation tool: how-to/annotations.md
      - Annotate videos from a few frames: how-to/annotate.md
      - Public data sets: how-to/public-data.md
      - Hospital exports and DICOM results: how-to/hospital.md
      - Large data: how-to/large-data.md
      - Preprocessing: how-to/preprocess.md
      - File formats: reference/file-formats.md
  - Training:
      - Train a model: how-to/train.md
      - Learn from a few labels: how-to/few-labels.md
      - Outline whole videos: how-to/whole-videos.md
      - Tumours and polyps: how-to/lesions.md
      - Phases and events: how-to/phases.md
      - Planning: reference/planning.md
      - Tasks: how-to/tasks.md
      - Fine-tuning and pretrained weights: how-to/pretrained.md
      - Gait classification: how-to/gait.md
      - Use a GPU: how-to/gpu.md
      - Scale up: how-to/several-processes.md
  - Evaluation:
      - Evaluate a model: how-to/evaluate.md
      - Calibrate probabilities and choose thresholds: how-to/calibrate.md
      - Cross-validate and compare models: how-to/compare.md
      - "Change one block, and compare": how-to/change-a-model.md
      - Explain a prediction: how-to/explain.md
  - Use:
      - Predict on new videos: how-to/predict.md
      - Use a model on other scanners: how-to/other-scanners.md
      - Measure a DICOM cine: how-to/measure.md
      - Segment with prompts: how-to/prompts.md
      - Export or serve a model: how-to/deploy.md
      - Publish a model: how-to/publish.md
  - Programming:
      - Python: python.md
      - Write a plugin: write-a-plugin.md
  - Reference:
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Models: reference/models.md
      - Settings and presets of the models: reference/model-settings.md
      - Settings of the data sets: reference/dataset-settings.md
      - Fitting after training: reference/fitting.md
      - Detecting edits: reference/edits.md
      - Losses and metrics: reference/losses-and-metrics.md
      - Warnings about results: reference/warnings.md
      - How a heart is measured: reference/cardiac-measurements.md
      - Python reference: reference/python-api.md
      - Plugin reference: reference/plugin-api.md
      - The selective scan: reference/scan.md
      - Compatibility: reference/compatibility.md
  - Background:
      - Design: explanation/design.md
      - Phantoms: explanation/phantoms.md
      - Privacy and security: explanation/privacy.md

exclude_docs: |
  *.py

hooks:
  - docs/site_links.py

plugins:
  - search

markdown_extensions:
  - sane_lists  # a list may go on with the number after the last one
  - tables
  - toc:
      permalink: true
      toc_depth: 3
  - pymdownx.highlight:
      anchor_linenums: true
  - pymdownx.inlinehilite
  - pymdownx.superfences

extra_css:
  - style.css

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
  nav:
    omitted_files: warn
    not_found: warn
