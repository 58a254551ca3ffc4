"""The check of the feature level before an upgrade without Kubernetes."""

import pytest
from ansible_collections.basalt.storage.plugins.module_utils.standalone import BasaltError
from ansible_collections.basalt.storage.plugins.modules import standalone_feature_level


def check(monkeypatch, level, version):
    monkeypatch.setattr(standalone_feature_level, "ask", lambda *_: {"cluster": {"featureLevel": level}})
    return standalone_feature_level.converge({"check_version": version}, False)


@pytest.mark.parametrize(("level", "version"), [(20, "0.3.0"), (20, "0.4.0"), (21, "0.4.1"), (21, "0.10.0")])
def test_a_version_that_supports_the_level_passes(monkeypatch, level, version):
    assert check(monkeypatch, level, version) == {"changed": False}


@pytest.mark.parametrize(
    ("level", "version", "words"),
    [
        (19, "0.4.0", "needs release 0.3.0 at level 20"),
        (20, "0.2.0", "does not support the cluster's feature level 20"),
        (21, "0.3.0", "does not support the cluster's feature level 21"),
    ],
)
def test_any_other_upgrade_or_rollback_is_refused(monkeypatch, level, version, words):
    with pytest.raises(BasaltError, match=words):
        check(monkeypatch, level, version)
