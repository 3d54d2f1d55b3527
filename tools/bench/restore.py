"""Compares `actd restore` of a large store from a directory with `cp` of the store's files.

Both end with their files on disk. It needs three times the store's size in TMPDIR, and deletes its files.
"""

import os
import random
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final

import pyrage
import typer

from backup.archive import Archive
from backup.bucket import open_bucket
from backup.names import Generation, Point
from config.cluster import StorageConfig
from protocol.protobuf.rpc_pb2 import PutRequest
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.store_driver import CLUSTER, StoreDriver
from tools.command import Command

VALUE_BYTES: Final = 32 << 10
PUTS_PER_ENTRY: Final = 32

app = Command("restore", __doc__)


def fill(directory: Path, size_bytes: int) -> Point:
    """Write the store `copy`, with values that do not compress."""
    with closing(RocksEngine(directory, "copy", StorageConfig())) as engine:
        driver = StoreDriver(lambda: engine)
        driver.check = lambda: None  # type: ignore[method-assign]  # it reads the whole store
        while 2 * VALUE_BYTES * driver.store.revision < size_bytes:  # a value is in two tables
            keys = [b"/%012d" % (driver.store.revision + number) for number in range(PUTS_PER_ENTRY)]
            driver.do(*(PutRequest(key=key, value=random.randbytes(VALUE_BYTES)) for key in keys))
            driver.entries.clear()
        driver.store.save_counts()
    return Point.of(driver.store.state())


def seconds_of(directory: Path, *command: str) -> tuple[float, float]:
    """Run a command that writes the folder `result`, and delete that. Return its time, and its time on CPUs."""
    os.sync()
    began, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
    took_s, after = time.monotonic() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    shutil.rmtree(directory / "result")
    return took_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


@app.command()
def main(gigabytes: Annotated[float, typer.Option(help="size of the store's files")] = 5.0) -> None:
    """Print the times of `cp`, and of a restore without and with encryption."""
    with tempfile.TemporaryDirectory(prefix="actd-bench-") as name:
        directory, key = Path(name), pyrage.x25519.Identity.generate()
        point = fill(directory, int(gigabytes * 1e9))
        (directory / "key").write_text(str(key))
        with closing(RocksEngine(directory, "copy", StorageConfig(), read_only=True)) as engine:
            files = engine.files()
        size = sum((directory / file).stat().st_size for file in files)
        for label, recipients in (("plain", []), ("encrypted", [str(key.to_public())])):
            url = f"file://{directory}/bucket"
            archive = Archive(open_bucket(url), recipients)
            list(
                archive.write_copy(archive.catalog(), Generation(CLUSTER, 1), PosixDisk(directory), files, point, 0, 1)
            )
            copy_s, copy_cpu_s = seconds_of(directory, "sh", "-c", "cp -r --reflink=never copy result && sync result/*")
            restore = (sys.executable, "-m", "tools.restore", url, "--identity=key", "--data-dir=result")
            restore_s, restore_cpu_s = seconds_of(directory, *restore)
            shutil.rmtree(directory / "bucket")
            typer.echo(
                f"{size / 1e9:.2f} GB, {label}: cp {copy_s:.1f} s, restore {restore_s:.1f} s, "
                f"which is {copy_s / restore_s:.2f} of its speed; on CPUs {copy_cpu_s:.1f} s and {restore_cpu_s:.1f} s"
            )


if __name__ == "__main__":
    app()
