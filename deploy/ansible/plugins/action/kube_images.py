"""Reads image archives on the controller, and sends a host those that its container runtime lacks."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase

Json = dict[str, Any]


class ActionModule(ActionBase):
    TRANSFERS_FILES = True

    def run(self, tmp: str | None = None, task_vars: Json | None = None) -> Json:
        super().run(tmp, task_vars)
        shell, arguments = self._connection._shell, dict(self._task.args)
        try:
            folder = Path(arguments.pop("folder")).expanduser()
            images = {image["name"]: (path, image) for path, image in read_folder(folder)}
            absent = [name for name in arguments.pop("required", []) if name not in images]
            if absent:
                raise AnsibleActionFail(
                    f"no archive in {folder} has the image {absent[0]}; they have "
                    f"{', '.join(images) or 'none'}. Correct basalt_image_archives, basalt_image_repository "
                    "or basalt_version"
                )

            def call(wanted: list[Json]) -> Json:
                answer: Json = self._execute_module(
                    module_args={**arguments, "images": wanted}, task_vars=task_vars
                )
                return answer

            result = call([image for _, image in images.values()])
            if result.get("failed") or not result["missing"] or self._task.check_mode:
                return result
            sent = []
            for index, name in enumerate(result["missing"]):
                path, image = images[name]
                remote = self._transfer_file(str(path), shell.join_path(shell.tmpdir, f"{index}.tar"))
                sent.append({**image, "archive": remote})
            self._fixup_perms2([shell.tmpdir, *(image["archive"] for image in sent)])
            return call(sent)
        finally:
            self._remove_tmp_path(shell.tmpdir)


def read_folder(folder: Path) -> list[tuple[Path, Json]]:
    """Returns the image of each archive, but for the plugin's, which no pod runs."""
    if not folder.is_dir():
        raise AnsibleActionFail(f"{folder} is no folder on the controller: correct basalt_image_archives")
    found = []
    for path in sorted(folder.glob("*.tar")):
        try:
            with tarfile.open(path, "r:") as archive:
                found.append((path, describe(archive)))
        except (OSError, tarfile.TarError, LookupError, TypeError, ValueError) as error:
            raise AnsibleActionFail(
                f"{path} is not the archive of one named image ({error}): write it with "
                "`cargo xtask images`, or with `skopeo copy docker://NAME docker-archive:FILE:NAME`"
            ) from None
    return [(path, image) for path, image in found if "/kubectl-basalt:" not in image["name"]]


def describe(archive: tarfile.TarFile) -> Json:
    """Returns an image's name and format, and the digests of its configurations, one for each platform.

    The formats are the OCI image layout (image-layout.md of its specification), and that of `docker save`.
    """

    def read(name: str) -> Any:
        file = archive.extractfile(name)
        if not file:
            raise ValueError(f"{name} is no file")
        return json.load(file)

    names = set(archive.getnames())
    if "index.json" not in names:
        (entry,) = read("manifest.json")
        ids = ["sha256:" + Path(entry["Config"]).stem]
        return {"name": entry["RepoTags"][0], "ids": ids, "format": "docker-archive"}

    def configurations(descriptor: Json, depth: int) -> list[str]:
        path = "blobs/" + descriptor["digest"].replace(":", "/")
        # An index may list platforms that were not exported.
        blob = read(path) if path in names and depth < 4 else {}
        own = [blob["config"]["digest"]] if "config" in blob else []
        return own + [
            digest for inner in blob.get("manifests", []) for digest in configurations(inner, depth + 1)
        ]

    (entry,) = read("index.json")["manifests"]
    notes = entry["annotations"]
    name = notes.get("io.containerd.image.name") or notes["org.opencontainers.image.ref.name"]
    if "/" not in name:
        raise ValueError(f"its name is only {name}")
    return {"name": name, "ids": configurations(entry, 0), "format": "oci-archive"}
