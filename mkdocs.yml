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
      - "Which model?": results.md
      - Troubleshooting: troubleshooting.md
      - Glossary: glossary.md
  - Data:
      - Your own data: how-to/own-data.md
      - Train on the files of an annotation tool: how-to/annotations.md
      - Annotate videos from a few frames: how-to/annotate.md
      - Public data sets: how-to/public-data.md
      - Hospital exports and DICOM results: how-to/hospital.md
      - Large data: how-to/large-data.md
      - Preprocessing: how-to/preprocess.md
  - Training:
      - Train a model: how-to/train.md
      - Tasks: how-to/tasks.md
      - Fine-tuning and pretrained weights: how-to/pretrained.md
      - Gait classification: how-to/gait.md
      - Scale up: how-to/several-processes.md
  - Evaluation:
      - Evaluate a model: how-to/evaluate.md
      - Calibrate probabilities and choose thresholds: how-to/calibrate.md
      - Cross-validate and compare models: how-to/compare.md
      - Explain a prediction: how-to/explain.md
  - Use:
      - Predict on new videos: how-to/predict.md
      - Use a model on other scanners: how-to/other-scanners.md
      - Measure a DICOM cine: how-to/measure.md
      - Segment with prompts: how-to/prompts.md
      - Predict on a live stream: how-to/stream.md
      - Export or serve a model: how-to/deploy.md
      - Publish a model: how-to/publish.md
  - Programming:
      - Python: python.md
      - Write a plugin: write-a-plugin.md
  - Reference:
      - Overview: reference/index.md
      - Commands and settings:
          - Command line: reference/cli.md
          - Configuration: reference/configuration.md
          - Settings and presets of the models: reference/model-settings.md
          - Settings of the data sets: reference/dataset-settings.md
          - Settings of the gait preprocessor: reference/gait-settings.md
          - Limits: reference/limits.md
          - Compatibility: reference/compatibility.md
      - Data:
          - Data layouts: reference/data-layouts.md
          - Manifests and other tables: reference/tables.md
          - File formats: reference/file-formats.md
          - Annotation formats: reference/annotation-formats.md
          - The rules and files of annotate: reference/annotate.md
          - Rules for public data sets: reference/public-data-sets.md
          - Rules for hospital exports: reference/hospital-exports.md
          - Shards: reference/shards.md
          - Caches of data: reference/caches.md
          - Rules for preprocessing: reference/preprocessing.md
      - Models and training:
          - Models: reference/models.md
          - Published weights: reference/weights.md
          - Loading weights: reference/importing.md
          - Encoders: reference/encoders.md
          - Planning: reference/planning.md
          - Methods for videos, studies and visits: reference/task-methods.md
          - Losses and metrics: reference/losses-and-metrics.md
          - "Runs: stopping, repeating and tracking": reference/runs.md
          - Several processes: reference/processes.md
      - Results:
          - Scoring rules: reference/scoring.md
          - Statistics: reference/statistics.md
          - Label mapping and units: reference/label-mapping.md
          - Calibration methods: reference/calibration.md
          - Cross-validation and cost: reference/cross-validation.md
          - Result tables: reference/result-tables.md
          - Prediction results and cautions: reference/prediction.md
          - Cardiac measurements: reference/measurements.md
          - DICOM results: reference/dicom-results.md
      - Programming:
          - Python reference: reference/python-api.md
          - Plugin reference: reference/plugin-api.md
          - The ONNX export: reference/onnx.md
          - The HTTP API: reference/serve-api.md
  - Background:
      - Design: explanation/design.md
      - Phantoms: explanation/phantoms.md
      - Benchmarks and the selective scan: explanation/benchmarks.md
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
