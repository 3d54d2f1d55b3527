"""The server of actd, as the package `actd-server` installs it: this file and the server's packages in one folder.

The packages have general names, such as `protocol`. Only the command `actd` adds the folder to `sys.path`, so other
programs in the same environment cannot import them by accident. Tests use `actd_server.testing`, or its fixtures.
"""

import sys
from pathlib import Path


def run_actd() -> int:
    sys.path.insert(0, str(Path(__file__).parent))
    from commands.main import main

    return main()
