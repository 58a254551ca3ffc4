"""The collection as users get it."""

import json
import re
import shutil

import pytest
import yaml

from controller import COLLECTION, Controller

ROOT = COLLECTION.parents[1]


def load(path):
    return yaml.safe_load(path.read_text())


@pytest.fixture
def user(tmp_path):
    """Controller that does not have the collection yet."""
    controller = Controller(tmp_path)
    shutil.rmtree(tmp_path / "collections")
    return controller


def installed(user):
    folder = user.folder / "collections/ansible_collections/basalt/storage"
    for part in ("playbooks", "roles", "plugins", "examples"):
        for file in (COLLECTION / part).rglob("*"):
            if file.is_file() and "__pycache__" not in file.parts:
                assert (folder / file.relative_to(COLLECTION)).read_bytes() == file.read_bytes()
    return folder


def test_it_installs_from_an_archive(user):
    user.run(["ansible-galaxy", "collection", "build", "--output-path", user.folder, COLLECTION])
    (archive,) = user.folder.glob("basalt-storage-*.tar.gz")
    user.run(["ansible-galaxy", "collection", "install", "--offline", archive])
    examples = installed(user) / "examples"
    playbooks = [f"basalt.storage.{path.stem}" for path in (COLLECTION / "playbooks").glob("*.yml")]
    for example in ("kubernetes.yml", "standalone.yml"):
        listed = user.run(["ansible-playbook", "-i", examples / example, "--list-hosts", *playbooks])
        assert "node-3" in listed.stdout
        assert "WARNING" not in listed.stderr


def test_it_installs_from_git(user):
    clone = user.folder / "basalt"
    shutil.copytree(COLLECTION, clone / "deploy/ansible", symlinks=True)
    git = ["git", "-C", clone, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for command in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message", "Add"]):
        user.run([*git, *command])
    user.run(["ansible-galaxy", "collection", "install", f"git+file://{clone}#/deploy/ansible"])
    names = [f"basalt.storage.{path.stem}" for path in (installed(user) / "plugins/modules").glob("*.py")]
    assert set(json.loads(user.run(["ansible-doc", "--json", *names]).stdout)) == set(names)


def test_it_has_the_products_version():
    version = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    assert load(COLLECTION / "galaxy.yml")["version"] == version
    assert load(COLLECTION / "roles/defaults/defaults/main.yml")["basalt_version"] == version


@pytest.mark.parametrize(
    "defaults", sorted(COLLECTION.glob("roles/*/defaults/main.yml")), ids=lambda path: path.parts[-3]
)
def test_every_variable_is_described_with_its_default(defaults):
    entries = load(defaults.parents[1] / "meta/argument_specs.yml")["argument_specs"].values()
    options = [option for entry in entries for option in entry.get("options", {}).items()]
    values = load(defaults)
    assert set(values) <= {name for name, _ in options}
    for name, option in options:
        if "default" in option and name in values and "{{" not in str(values[name]):
            assert option["default"] == values[name], name


def test_multipathd_gets_the_settings_of_the_csi_driver():
    original = ROOT / "operator/csi/src/node/iscsi/multipath.conf"
    assert (COLLECTION / "roles/host/files/multipath.conf").read_text() == original.read_text()
