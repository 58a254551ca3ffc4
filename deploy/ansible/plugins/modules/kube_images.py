"""Images in a node's container runtime."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_images
short_description: Import image archives into the container runtime of a Kubernetes node
description:
  - Part of the role C(kubernetes). Sends and imports the archives whose image the runtime lacks.
  - containerd needs C(ctr), which k3s and RKE2 bring along. CRI-O needs C(skopeo).
author: The Basalt authors
options:
  folder:
    description: Folder on the controller, with one archive C(*.tar) for each image.
    type: str
    required: true
  required:
    description: Names of images that the folder must have.
    type: list
    elements: str
    default: []
  runtime:
    description: The container runtime. V(auto) tells by the sockets of the host.
    type: str
    choices: [auto, containerd, crio]
    default: auto
  socket:
    description: Socket of containerd, if it is not in a usual place.
    type: str
    default: ""
"""

EXAMPLES = r"""
- name: Import Basalt's images
  basalt.storage.kube_images:
    folder: target/images
"""

RETURN = r"""
missing:
  description: Names of the images that the runtime lacked.
  type: list
  elements: str
  returned: success
"""

import json
import os
from typing import Any

from ansible.module_utils.basic import AnsibleModule

Json = dict[str, Any]

# Socket of k3s and of RKE2. It comes first, and containerd's own last, because Docker runs a containerd too.
K3S = "/run/k3s/containerd/containerd.sock"
SOCKETS = {K3S: "containerd", "/run/crio/crio.sock": "crio", "/run/containerd/containerd.sock": "containerd"}
FOLDERS = ["/usr/local/bin", "/var/lib/rancher/rke2/bin", "/var/lib/rancher/k3s/data/current/bin"]


class Containerd:
    def __init__(self, module: AnsibleModule, socket: str) -> None:
        ctr = module.get_bin_path("ctr", opt_dirs=FOLDERS)
        k3s = module.get_bin_path("k3s", opt_dirs=FOLDERS)
        if not (ctr or k3s):
            module.fail_json(msg="ctr is not installed, and containerd needs it to import images")
        self.module = module
        self.ctr = [*([ctr] if ctr else [k3s, "ctr"]), f"--address={socket}", "--namespace=k8s.io"]

    def run(self, *words: str) -> str:
        return str(self.module.run_command([*self.ctr, *words], check_rc=True, expand_user_and_vars=False)[1])

    def has(self, image: Json) -> bool:
        # The columns are the name, a media type, and the digest of a manifest or an index.
        rows = [
            line.split()
            for line in self.run("images", "list", f"name=={json.dumps(image['name'])}").splitlines()
        ]
        return any(self.leads_to(row[2], image["ids"]) for row in rows[1:])

    def leads_to(self, digest: str, ids: list[str]) -> bool:
        # The manifests of other platforms are absent.
        status, text, _ = self.module.run_command([*self.ctr, "content", "get", digest])
        blob = json.loads(text) if status == 0 else {}
        inner = blob.get("manifests", [])
        return blob.get("config", {}).get("digest") in ids or any(
            self.leads_to(it["digest"], ids) for it in inner
        )

    def add(self, image: Json) -> None:
        self.run("images", "import", image["archive"])


class CriO:
    """CRI-O has no command that imports. It shares its store with skopeo (containers-storage.conf(5))."""

    def __init__(self, module: AnsibleModule) -> None:
        self.module = module
        self.skopeo = module.get_bin_path("skopeo", opt_dirs=FOLDERS)
        if not self.skopeo:
            module.fail_json(msg="skopeo is not installed, and CRI-O needs it to import images")

    def has(self, image: Json) -> bool:
        command = [self.skopeo, "inspect", "--raw", f"containers-storage:{image['name']}"]
        status, text, _ = self.module.run_command(command, expand_user_and_vars=False)
        return status == 0 and json.loads(text).get("config", {}).get("digest") in image["ids"]

    def add(self, image: Json) -> None:
        source, target = f"{image['format']}:{image['archive']}", f"containers-storage:{image['name']}"
        self.module.run_command(
            [self.skopeo, "copy", source, target], check_rc=True, expand_user_and_vars=False
        )


def find_runtime(module: AnsibleModule) -> Containerd | CriO:
    wanted, socket = module.params["runtime"], module.params["socket"]
    if wanted == "crio":
        return CriO(module)
    sockets = {socket: "containerd"} if socket else SOCKETS
    candidates = [path for path, runtime in sockets.items() if wanted in ("auto", runtime)]
    found = next((path for path in candidates if os.path.exists(path)), "")
    if not found:
        module.fail_json(
            msg=f"no container runtime listens at {' or '.join(candidates)}: start it, or set "
            "basalt_containerd_socket"
        )
    return CriO(module) if sockets[found] == "crio" else Containerd(module, found)


def main() -> None:
    arguments = {
        "runtime": {"type": "str", "choices": ["auto", "containerd", "crio"], "default": "auto"},
        "socket": {"type": "str", "default": ""},
        # From the action plugin: name, ids, format, and the path `archive` once that is sent.
        "images": {"type": "list", "elements": "dict", "required": True},
    }
    module = AnsibleModule(argument_spec=arguments, supports_check_mode=True)
    runtime = find_runtime(module)
    missing = [image for image in module.params["images"] if "archive" in image or not runtime.has(image)]
    for image in missing:
        if "archive" in image and not module.check_mode:
            runtime.add(image)
            if not runtime.has(image):
                module.fail_json(
                    msg=f"the runtime lacks {image['name']} after its import: is it for this platform?"
                )
    names = [image["name"] for image in missing]
    diff = {"before": "", "after": "".join(f"{name}\n" for name in names), "after_header": "imported images"}
    module.exit_json(changed=bool(names), missing=names, diff=diff)


if __name__ == "__main__":
    main()
