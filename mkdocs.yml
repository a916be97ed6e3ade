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
  - Home: index.md
  - Install: install.md
  - Which model?: results.md
  - Troubleshooting: troubleshooting.md
  - Glossary: glossary.md
  - Data:
      - Your own data: how-to/own-data.md
      - Annotation files: how-to/annotations.md
      - Annotate from a few frames: how-to/annotate.md
      - Public data sets: how-to/public-data.md
      - Hospital data: how-to/hospital.md
      - Large data: how-to/large-data.md
      - Preprocessing: how-to/preprocess.md
  - Training:
      - Train a model: how-to/train.md
      - Tasks: how-to/tasks.md
      - Pretrained weights: how-to/pretrained.md
      - Gait classification: how-to/gait.md
      - Scale up: how-to/several-processes.md
  - Evaluation and use:
      - Evaluate: how-to/evaluate.md
      - Calibrate: how-to/calibrate.md
      - Cross-validate and compare: how-to/compare.md
      - Predict: how-to/predict.md
      - Deploy: how-to/deploy.md
  - Programming:
      - Python: python.md
      - Write a plugin: write-a-plugin.md
  - Reference:
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Models: reference/models.md
      - Settings of the models: reference/model-settings.md
      - Published weights: reference/weights.md
      - Settings of the data sets: reference/dataset-settings.md
      - Settings of the gait preprocessor: reference/gait-settings.md
      - Annotation formats: reference/annotation-formats.md
      - The folder of annotate: reference/annotate.md
      - Losses and metrics: reference/losses-and-metrics.md
      - Limits: reference/limits.md
      - Compatibility: reference/compatibility.md
      - Python: reference/python-api.md
      - Plugins: reference/plugin-api.md
  - Background:
      - Design: explanation/design.md
      - Phantoms: explanation/phantoms.md
      - Benchmarks: explanation/benchmarks.md
      - Privacy and security: explanation/privacy.md

exclude_docs: |
  *.py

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
