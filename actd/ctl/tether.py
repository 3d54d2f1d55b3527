"""A program that becomes the command in its arguments, and has Linux kill it when its parent ends.

If `actdctl lock` is killed, nothing keeps the lock, so its command must not go on. `preexec_fn` cannot do this: it
needs a real fork, which gRPC's threads do not survive. The first argument is the parent's pid.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1

if __name__ == "__main__":
    parent, *command = sys.argv[1:]
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(parent):
        sys.exit(1)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except (OSError, ValueError) as error:
        sys.stderr.write(f"actdctl: {command[0]!r}: {getattr(error, 'strerror', 'no such program')}\n")
        sys.exit(127 if isinstance(error, FileNotFoundError) else 126)  # as a shell does
