"""A file is absent only if the file system says so."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest

from protocol.files import exists, files_in, has_file, is_dir, is_file, is_symlink

QUESTIONS = pytest.mark.parametrize("ask", [exists, is_dir, is_file, is_symlink, files_in, has_file])


@QUESTIONS
@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO, errno.ESTALE])
def test_error_is_no_answer(ask: Callable[[Path], object], number: int, tmp_path: Path) -> None:
    def fail(*_: object, **__: object) -> NoReturn:  # root may read everything
        raise OSError(number, os.strerror(number))

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(os, "stat", fail)
        monkeypatch.setattr(os, "scandir", fail)
        with pytest.raises(OSError, match=os.strerror(number)):
            ask(tmp_path)


@QUESTIONS
@pytest.mark.parametrize("name", ["missing", "file/below", "loop/below"])
def test_absence_is_an_answer(ask: Callable[[Path], object], name: str, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert not ask(tmp_path / name)


def test_file_is_found_at_any_depth_but_not_in_empty_folders(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    assert not has_file(tmp_path)
    (tmp_path / "a/b/1.wal").touch()
    assert has_file(tmp_path)
    assert files_in(tmp_path / "a/b", ".wal") == [tmp_path / "a/b/1.wal"]
    assert files_in(tmp_path / "a/b", ".snap") == []
