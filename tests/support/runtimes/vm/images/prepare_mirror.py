"""Downloads the packages that the slow image build tests install, into a local repository."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from maxwell.runtimes.vm.images.apt import Apt
from maxwell.runtimes.vm.images.build import ESSENTIAL_PACKAGES, GUEST_PACKAGES
from support.runtimes.vm.images.samples import write_package_index

MIRROR = Path(__file__).resolve().parents[5] / "build/debian-mirror"
PACKAGES = (*GUEST_PACKAGES, "jq", "openssh-server")


def main() -> None:
    MIRROR.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=MIRROR.parent) as directory:
        apt = Apt(Path(directory))
        apt.update()
        packages = [*ESSENTIAL_PACKAGES, *PACKAGES]
        archives = apt.download_with_dependencies(packages)[0].parent
        write_package_index(archives)
        shutil.rmtree(MIRROR, ignore_errors=True)
        archives.rename(MIRROR)


if __name__ == "__main__" and not all(any(MIRROR.glob(f"{x}_*")) for x in PACKAGES):
    main()
