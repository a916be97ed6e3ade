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
  - Tutorial: tutorial.md
  - Which model?: results.md
  - How-to:
      - Your own data: how-to/own-data.md
      - The plan: how-to/plan.md
      - Public data sets: how-to/public-data.md
      - Hospital exports and DICOM results: how-to/hospital.md
      - Tasks: how-to/tasks.md
      - Predict, prompt, stream and explain: how-to/predict.md
      - Preprocessing: how-to/preprocess.md
      - Evaluate on other data: how-to/evaluate.md
      - Calibrate and choose thresholds: how-to/calibrate.md
      - Cross-validate: how-to/cross-validate.md
      - Gait classification: how-to/gait.md
      - Compare models: how-to/compare.md
      - Fill in a reporting checklist: how-to/checklists.md
      - Follow runs in a tracker: how-to/track.md
      - Several processes, GPUs and hosts: how-to/several-processes.md
      - Larger models, faster steps: how-to/larger-models.md
      - Large data: how-to/large-data.md
      - Use a published encoder: how-to/encoders.md
      - Weights from elsewhere: how-to/import-weights.md
      - Export to ONNX: how-to/export.md
      - Publish a model: how-to/publish.md
      - Try a model in the browser: how-to/serve.md
      - From Python: how-to/python.md
      - Benchmarks: how-to/benchmarks.md
      - Write your own plugin: write-a-plugin.md
  - Reference:
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Models: reference/models.md
      - Losses and metrics: reference/losses-and-metrics.md
      - Data contract: reference/data-contract.md
      - Hooks and specs: reference/hooks-and-specs.md
      - Python API: reference/python-api.md
      - Compatibility: reference/compatibility.md
  - Explanation:
      - How a video becomes a result: explanation/path-of-a-clip.md
      - Design: explanation/design.md
      - Reproducibility: explanation/reproducibility.md
      - Evaluation: explanation/evaluation.md
      - Phantoms: explanation/phantoms.md
      - The scan and its backends: explanation/scan.md
      - "Vivim: paper, code, and here": explanation/vivim.md
      - Privacy and security: explanation/privacy.md
  - Changelog: changelog.md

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
