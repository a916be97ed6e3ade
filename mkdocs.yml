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
      - Annotation formats: reference/annotation-formats.md
      - The folder of annotate: reference/annotate.md
      - Losses and metrics: reference/losses-and-metrics.md
      - Limits: reference/limits.md
      - Compatibility: reference/compatibility.md
      - Changelog: changelog.md
  - Background:
      - Design: explanation/design.md
      - Phantoms: explanation/phantoms.md
      - Benchmarks: explanation/benchmarks.md
      - Privacy and security: explanation/privacy.md

exclude_docs: |
  hooks.py
  pictures.py

hooks:
  - docs/hooks.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [., plugins/scan, plugins/standard]
          options:
            docstring_style: google
            docstring_options:
              returns_named_value: false
              returns_multiple_items: false
              warn_missing_types: false
            docstring_section_style: table
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: true
            show_signature_annotations: true
            line_length: 90

markdown_extensions:
  - admonition
  - attr_list
  - def_list
  - sane_lists  # a list may go on with the number after the last one
  - tables
  - toc:
      permalink: true
      toc_depth: 3
  - pymdownx.details
  - pymdownx.highlight:
      anchor_linenums: true
  - pymdownx.inlinehilite
  - pymdownx.superfences
  - pymdownx.tabbed:
      alternate_style: true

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
