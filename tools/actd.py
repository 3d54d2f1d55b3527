"""The command `actd` of a checkout, with compiled modules if there are any."""

import sys

from tools.compile import import_compiled


def main() -> int:
    import_compiled.use()
    from commands import main

    return main.main()


if __name__ == "__main__":
    sys.exit(main())
