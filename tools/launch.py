"""`actd launch` in a checkout, with compiled modules if there are any: `python -m tools.launch cluster.toml`."""

from tools.compile import import_compiled

if __name__ == "__main__":
    import_compiled.use()

from commands.launch import app

if __name__ == "__main__":
    app()
