# Settings of Zensical. site.py adds the navigation.
site_name: actd
site_description: A distributed key-value store with the API of etcd, written in Python
docs_dir: pages
use_directory_urls: false               # links also work without a web server
extra_css: [site.css]
theme:
  font: false                           # no requests to other sites
  icon: {logo: lucide/database}
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.tabs, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: lucide/sun, name: Dark colours}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: lucide/moon, name: Light colours}}
markdown_extensions:                    # only what GitHub's Markdown has too
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            extensions: [tools.generate.client_methods]
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_attribute_values: false
            show_bases: false
            show_labels: false
            show_root_full_path: false
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
