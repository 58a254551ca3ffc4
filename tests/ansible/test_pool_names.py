"""Pools for the disks that an inventory lists without a pool's name, or does not list at all."""

import pytest
from ansible_collections.basalt.storage.plugins.module_utils.kube import KubeError
from ansible_collections.basalt.storage.plugins.module_utils.kube_spec import grown
from ansible_collections.basalt.storage.plugins.module_utils.pool_names import named_pools
from ansible_collections.basalt.storage.plugins.module_utils.standalone import BasaltError
from ansible_collections.basalt.storage.plugins.modules.standalone_claim_disks import selector


def named(disks, **present):
    pools = [{"name": name.replace("_", "-"), "disks": held} for name, held in present.items()]
    return {pool["name"]: pool["disks"] for pool in named_pools([{"disks": disks}], pools)}


def node(*disks):
    pools = [{"name": None, "disks": list(disks), "driver": "vfio"}]
    return {"name": "n", "pools": pools, "address": "", "transports": ["tcp"], "spec": {}}


def test_24_disks_get_24_pools_that_stay_in_any_order():
    disks = [f"/{number}" for number in range(24)]
    spec, _ = grown({}, node(*disks))
    assert [pool["disks"] for pool in spec["pools"]] == [[disk] for disk in disks]
    assert spec["pools"][23] == {"name": "disk-24", "disks": ["/23"], "driver": "vfio"}
    assert grown(spec, node(*reversed(disks))) == (spec, [])


def test_a_pool_of_several_disks_stays_and_does_not_grow():
    assert named(["/c", "/a", "/b"], default=["/a", "/b"]) == {"default": ["/a", "/b"], "disk-2": ["/c"]}


def test_a_new_disk_takes_the_place_of_one_that_is_no_longer_listed():
    assert named(["/a", "/c"], default=["/a"], disk_2=["/b"]) == {"default": ["/a"], "disk-2": ["/c"]}
    assert named(["/c"], own=["/a"], claimed_1=["/b"]) == {"disk-2": ["/c"]}
    with pytest.raises(KubeError, match="To replace it"):
        grown(grown({}, node("/a"))[0], node("/b"))


def test_an_nvme_disk_keeps_its_pool_under_another_spelling():
    present = {"default": ["pci:0000:5e:00.0"], "disk_2": ["pci:0000:5f:00.0"]}
    assert named(["5F:00.0", "5e:00.0/1"], **present) == {"disk-2": ["5F:00.0"], "default": ["5e:00.0/1"]}


def test_no_condition_of_a_rule_is_ignored():
    rule = {"enabled": True, "models": ["a", "b"], "paths": "/dev/*", "minSize": "2Gi", "maxSize": None}
    assert selector(rule) == ["--model=a", "--model=b", "--path=/dev/*", "--min-size=2Gi"]
    with pytest.raises(BasaltError, match="no field model:"):
        selector({"enabled": True, "model": "a"})
