"""libvirt's test driver accepts the disk definitions in the block device guide, and keeps their settings."""

from __future__ import annotations

import re
from pathlib import Path
from xml.etree import ElementTree

from tests.support.paths import ROOT
from tests.system.nbd.programs import need, run

GUIDE = (ROOT / "docs/guides/block-devices.md").read_text()
DOMAIN = """<domain type='test'><name>guest</name><memory>65536</memory><os><type>hvm</type></os>
<devices>{}</devices></domain>"""


def dropped_elements(disk_type: str, directory: Path, options: str = "") -> list[str]:
    """Define a guest with the guide's disk of this type, and return the tags that libvirt lost or changed."""
    need("virsh")
    [disk] = re.findall(rf"^<disk type='{disk_type}'.*?^</disk>", GUIDE, re.MULTILINE | re.DOTALL)
    (directory / "guest.xml").write_text(DOMAIN.format(disk))
    commands = f"define {options} guest.xml; dumpxml guest"
    output = run("virsh", "--quiet", "-c", "test:///default", commands, cwd=directory)
    kept = list(ElementTree.fromstring(output).iterfind("devices/disk/..//*"))
    return [
        element.tag
        for element in ElementTree.fromstring(disk).iter()
        if not any(
            other.tag == element.tag and element.attrib.items() <= other.attrib.items() for other in kept
        )
    ]


def test_attached_disk_is_valid_and_kept(tmp_path: Path) -> None:
    assert dropped_elements("block", tmp_path, "--validate") == []


def test_reconnect_is_kept_from_the_documented_version(tmp_path: Path) -> None:
    dropped = dropped_elements("network", tmp_path)
    [documented] = re.findall(r"needs libvirt (\d+)\.(\d+) or newer", GUIDE)
    installed = run("virsh", "--version").split(".")[:2]
    is_supported = list(map(int, installed)) >= list(map(int, documented))
    assert dropped == ([] if is_supported else ["reconnect"])
