# The manual's site; see scripts/docs. The navigation comes from docs/README.md.
site_name: raftcoord
docs_dir: ../docs
site_dir: ../build/site
use_directory_urls: false
hooks: [mkdocs_hooks.py]
watch: [../README.md]

# Running an example leaves data and credentials in its folder, so list what to publish.
# The hooks publish docs/README.md as contents.md.
exclude_docs: |
  /README.md
  /examples/**
  /deploy/**
  !/examples/README.md
not_in_nav: /source/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # no requests to other hosts
  features: [content.code.copy, navigation.footer, navigation.indexes, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub
