site_name: blockstore
site_dir: build/site
use_directory_urls: false  # so that the pages also work when opened as files
exclude_docs: |
  *.py
  __pycache__/

theme:
  name: material
  font: false  # no requests to other sites
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

validation:
  nav:
    omitted_files: warn
  links:
    anchors: warn
    unrecognized_links: warn

hooks:
  - docs/site_hooks.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [docs/reference_extension.py]
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            members_order: source
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            docstring_section_style: list
            docstring_options:
              warn_missing_types: false
              returns_named_value: false
              returns_multiple_items: false

# The hooks append the pages under design/, formats/ and decisions/.
nav:
  - Start:
      - index.md
      - start/quickstart.md
      - start/concepts.md
      - start/comparison.md
  - Guides:
      - guides/python.md
      - guides/objects.md
      - guides/undo.md
      - guides/snapshots.md
      - guides/versioning.md
      - guides/expiry.md
      - guides/changes.md
      - guides/training.md
      - guides/datasets.md
      - guides/fsspec.md
      - guides/file-trees.md
      - guides/mounts.md
      - guides/acls.md
      - guides/shares.md
      - guides/kubernetes.md
      - guides/block-devices.md
      - guides/s3.md
      - guides/s3-access.md
      - guides/s3-browsers.md
      - guides/migration.md
      - guides/minio.md
      - guides/web-ui.md
      - guides/sharing.md
  - Operations:
      - operating/install.md
      - operating/containers.md
      - operating/sizing.md
      - operating/security.md
      - operating/access-logs.md
      - operating/encryption.md
      - operating/erasing.md
      - operating/cluster.md
      - operating/disks.md
      - operating/disk-classes.md
      - operating/monitoring.md
      - operating/space.md
      - operating/quotas.md
      - operating/schedules.md
      - operating/backup.md
      - operating/backup-snapshots.md
      - operating/backup-locks.md
      - operating/archives.md
      - operating/disaster-recovery.md
      - operating/mirrored-snapshots.md
      - operating/upgrade.md
      - operating/troubleshooting.md
  - Reference:
      - reference/python.md
      - reference/python-async.md
      - reference/errors.md
      - reference/cli.md
      - reference/commands.md
      - reference/configuration.md
      - reference/policies.md
      - reference/mounts.md
      - reference/s3.md
      - reference/limits.md
      - reference/health.md
      - reference/metrics.md
      - reference/benchmarks.md
      - reference/glossary.md
