# The manual as a searchable site. Build it with test-env/site.
site_name: onemac
site_dir: target/site
# Links that end in .html also work without a web server.
use_directory_urls: false
strict: true
hooks: [docs/tools/mkdocs_hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  # The site loads nothing from other servers.
  font: false
  features: [content.code.copy, navigation.footer, navigation.top, search.highlight]

extra_css: [docs/site.css]

plugins:
  - search:
      # Also splits at punctuation, so that `reset_after` finds `timing.reset_after`.
      separator: '[\s\-.,:;=/()\[\]{}"]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
