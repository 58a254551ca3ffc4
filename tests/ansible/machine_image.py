"""Root of the test machines, built once into the cache. Running this file builds it."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parent / "machine"
SOURCES = [SCRIPTS / "build-root.sh", SCRIPTS / "init"]
# Programs, and the Debian packages that hold them.
TOOLS = {"ssh": "openssh-client", "ip": "iproute2"}
BUILD_TOOLS = {"mmdebstrap": "mmdebstrap", "mke2fs": "e2fsprogs", "cpio": "cpio", "xz": "xz-utils"}
GUEST_TOOLS = {"qemu-system-x86_64": "qemu-system-x86", "debugfs": "e2fsprogs"}


def cache() -> Path:
    """Returns the folder that tests/kube/src/cache.rs names."""
    return Path(os.environ.get("BASALT_CACHE") or Path.home() / ".cache/basalt")


@contextmanager
def locked(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def install(tools: dict[str, str]) -> None:
    """Installs the packages of missing programs, under the lock that the Rust tests take for that."""
    missing = sorted({package for program, package in tools.items() if not shutil.which(program)})
    if not missing:
        return
    # Packages that bring a service must not start it.
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}
    options = ["--yes", "--no-install-recommends", "--option=DPkg::Lock::Timeout=600"]
    with locked(cache() / "apt.lock"):
        for arguments in (["update"], ["install", *options, *missing]):
            subprocess.run(["apt-get", "--quiet=2", *arguments], env=environment, check=True)


def ensure() -> Path:
    """Returns the folder that machine/build-root.sh has filled."""
    if os.geteuid() != 0:
        raise PermissionError("the test machines need root")
    install(TOOLS)
    digest = hashlib.sha256(b"\0".join(source.read_bytes() for source in SOURCES)).hexdigest()
    folder = cache() / "machines" / digest[:16]
    with locked(folder / "lock"):
        if not (folder / "complete").exists():
            install(BUILD_TOOLS)
            log = folder / "build.log"
            with log.open("w") as file:
                status = subprocess.call(
                    ["bash", SOURCES[0], folder], stdin=subprocess.DEVNULL, stdout=file, stderr=file
                )
            if status != 0:
                raise RuntimeError(f"building the machines' root failed:\n{log.read_text()[-3000:]}")
            (folder / "complete").touch()
    return folder


if __name__ == "__main__":
    # The tests run without a network, and could not install these.
    install(GUEST_TOOLS)
    print(f"The machines' root is in {ensure()}")
