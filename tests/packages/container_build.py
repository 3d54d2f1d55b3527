"""Runs the steps of a Containerfile without a container engine. Each stage is a directory; `chroot` runs commands."""

import json
import os
import re
import shlex
import shutil
import string
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

BASE_PACKAGES = ("ca-certificates", "python3", "python3-dev", "python3-venv")
"""The Debian packages with what the image `python` contains."""
NETWORK_FILES = ("/etc/hosts", "/etc/pip.conf", "/etc/resolv.conf", "/etc/ssl/certs/ca-certificates.crt")
"""Settings of this machine that commands in the image need to download packages."""
ENTER = 'mount --rbind /dev "$0/dev" && mount --rbind /proc "$0/proc" && exec chroot "$@"'


@dataclass
class Image:
    """A root directory, and how commands run in it."""

    root: Path
    environment: dict[str, str] = field(
        default_factory=lambda: {
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            **{name: value for name, value in os.environ.items() if name.startswith("PIP_")},
        }
    )
    folder: str = "/"
    user: str = "root"
    entry_point: list[str] = field(default_factory=list)

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs `arguments` in the image. The process keeps its pid."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [
            "unshare", "--mount", "sh", "-c", ENTER, str(self.root),
            f"--userspec={self.user}", str(self.root), "env", "-i", f"--chdir={self.folder}", *variables, *arguments,
        ]  # fmt: skip

    def path(self, name: str) -> Path:
        return self.root / Path(self.folder, name).relative_to("/")


def make_base(root: Path) -> None:
    """Install Debian with Python in the empty directory `root`."""
    packages = f"--include={','.join(BASE_PACKAGES)}"
    subprocess.run(["debootstrap", "--variant=minbase", packages, "bookworm", str(root)], check=True)


def build(file: Path, context: Path, base: Path, directory: Path) -> Image:
    """Run the steps of a Containerfile; return its last stage.

    Args:
        file: the Containerfile.
        context: the directory from which COPY copies. Its `.dockerignore` contains names, not patterns.
        base: the root directory to use in place of every base image.
        directory: an empty directory for the stages.
    """
    image = Image(directory)
    stages: dict[str, Image] = {}
    for line in re.sub(r"\\\n", "", file.read_text()).splitlines():
        keyword, _, value = line.partition(" ")
        if keyword == "FROM":
            name = value.partition(" AS ")[2] or "last"
            image = stages[name] = Image(directory / name)
            copy_base(base, image.root)
        elif keyword == "RUN":
            subprocess.run(image.command("sh", "-c", value), check=True)
        elif keyword == "COPY":
            copy(value.split(), image, context, stages)
        elif keyword == "ENV":
            for setting in shlex.split(value):
                name, _, text = setting.partition("=")
                image.environment[name] = string.Template(text).substitute(image.environment)
        elif keyword == "USER":
            image.user = value
        elif keyword == "WORKDIR":
            image.folder = value
            image.path(".").mkdir(parents=True, exist_ok=True)
        elif keyword == "ENTRYPOINT":
            image.entry_point = json.loads(value)
        else:
            assert keyword in ("", "#", "ARG", "VOLUME", "EXPOSE", "STOPSIGNAL"), line
    return image


def copy_base(base: Path, root: Path) -> None:
    """Copy the base image, and settings of this machine for the network."""
    subprocess.run(["cp", "--archive", "--reflink=auto", str(base), str(root)], check=True)
    (root / "usr/local/bin/python").symlink_to("/usr/bin/python3")
    for name in NETWORK_FILES:
        if Path(name).exists():
            shutil.copy(name, root / name.lstrip("/"))


def copy(arguments: list[str], image: Image, context: Path, stages: dict[str, Image]) -> None:
    """Run COPY for one source, from another stage or from the context."""
    *options, source, target = arguments
    if options:
        found = [stages[options[0].removeprefix("--from=")].path(source)]
        to = image.path(target).parent
    else:
        assert source == "."
        ignored = (context / ".dockerignore").read_text().split()
        found = [path for path in context.iterdir() if path.name not in ignored]
        to = image.path(target)
    subprocess.run(["cp", "--archive", *map(str, found), str(to)], check=True)
