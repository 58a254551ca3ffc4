"""Fixtures, and the collection as the package `ansible_collections.basalt.storage`."""

import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller import link_collection
from machines import Lab

# Removed when the interpreter ends.
COLLECTIONS = tempfile.TemporaryDirectory(prefix="basalt-collections-")
sys.path.insert(0, str(link_collection(Path(COLLECTIONS.name))))
# Debian keeps administrators' programs out of some paths.
os.environ["PATH"] += ":/usr/sbin:/sbin"


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab() as made:
        yield made


@pytest.fixture(scope="session")
def programs() -> Path:
    """Folder of the product's programs."""
    folder = os.environ.get("BASALT_PROGRAMS")
    assert folder, "set BASALT_PROGRAMS to the folder of the built programs, or use cargo xtask test"
    return Path(folder).resolve()
