#!/usr/bin/env python3
"""Restores a raw image from a folder copy of a backup target, without Basalt.

It follows docs/internals/backup-format.md. No job may change the folder meanwhile.
"""

import argparse
import base64
import codecs
import hashlib
import io
import json
import os
import struct
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

CHUNK = 65536
UNIT = 512
SLOTS = 16
ROOT_LEVEL = 8
KEY_BYTES = 32
KEY_FILE_BYTES_MAX = 4096
LZ4_LONG = 15
LZ4_MORE = 255


class Pointer(NamedTuple):
    """The place and checksum of an item."""

    run: int
    sequence: int
    offset: int
    length: int
    sha256: bytes


def read_document(path: Path, *versions: int) -> dict[str, Any]:
    """Returns the JSON of a head or manifest that has one of these versions."""
    checksum, _, rest = path.read_bytes().partition(b" ")
    header, _, body = rest.partition(b"\n")
    is_known = header in (b"basalt-backup %d" % version for version in versions)
    if checksum != hashlib.sha256(rest).hexdigest().encode() or not is_known:
        sys.exit(f"{path} is damaged, or has a version that this script does not know")
    return dict(json.loads(body))


def read_runs(heads: list[Path]) -> dict[str, int]:
    """Returns the run of each backup. A damaged head may have published a run of the head before it."""
    checksum, _, rest = heads[-1].read_bytes().partition(b" ")
    if checksum == hashlib.sha256(rest).hexdigest().encode() or len(heads) == 1:
        return {entry["id"]: entry["run"] for entry in read_document(heads[-1], 1)["backups"]}
    print(f"{heads[-1]} is damaged; the head before it is used", file=sys.stderr)
    earlier = read_document(heads[-2], 1)
    return {entry["id"]: entry["run"] for entry in earlier["backups"] + earlier["pending"]}


def read_manifest(history: Path, backup: str) -> dict[str, Any]:
    """Returns the manifest of a published backup."""
    heads = sorted(history.glob("head/" + "[0-9]" * 10))
    if not heads:
        sys.exit(f"{history} has no head; check the folder and the backup's id")
    runs = read_runs(heads)
    if backup not in runs:
        sys.exit("\n".join(["no such backup; the history has:", *(f"{history.name}.{it}" for it in runs)]))
    return read_document(history / f"manifests/{runs[backup]:010}", 1, 2)


def read_item(history: Path, pointer: Pointer) -> bytes:
    """Returns an item's stored bytes, from its pack or the smallest compact copy."""
    path = history / f"packs/{pointer.sequence // 1024:010}/{pointer.run}-{pointer.sequence}"
    if not path.exists():
        copies = (it for it in path.parent.glob(f"{path.name}.*") if it.suffix[1:].isdigit())
        path = min(copies, key=lambda it: int(it.suffix[1:]), default=path)
    with path.open("rb") as pack:
        start = pointer.offset
        if path.suffix:
            (count,) = struct.unpack("<8xI", pack.read(12))
            rows = struct.iter_unpack("<II", pack.read(8 * count))
            start = 12 + 8 * count + sum(length for offset, length in rows if offset < pointer.offset)
        pack.seek(start)
        return pack.read(pointer.length)


def decompress(block: bytes) -> bytes:
    """Decodes an LZ4 block: https://github.com/lz4/lz4/blob/dev/doc/lz4_Block_format.md."""
    source, data = io.BytesIO(block), bytearray()

    def read_length(length: int) -> int:
        more = length == LZ4_LONG
        while more and (byte := source.read(1)):
            length, more = length + byte[0], byte[0] == LZ4_MORE
        return length

    while token := source.read(1):
        data += source.read(read_length(token[0] >> 4))
        distance = int.from_bytes(source.read(2), "little")
        if not distance:
            break
        length = read_length(token[0] & LZ4_LONG) + 4
        start = len(data) - distance
        data += (data[start : start + length] * (length // distance + 1))[:length]
    return bytes(data)


def walk(history: Path, pointer: Pointer, level: int, first: int) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the verified bytes of each chunk below an item."""
    item = read_item(history, pointer)
    if level == 0 and pointer.length < CHUNK:
        item = decompress(item)
    if hashlib.sha256(item).digest() != pointer.sha256:
        sys.exit(f"pack {pointer.run}-{pointer.sequence} is damaged at offset {pointer.offset}")
    if level == 0:
        yield first * CHUNK, item
        return
    mask = int.from_bytes(item[:2], "little")
    slots = (slot for slot in range(SLOTS) if mask >> slot & 1)
    for slot, child in zip(slots, struct.iter_unpack("<IIII8x32s", item[2:])):
        yield from walk(history, Pointer(*child), level - 1, first + slot * SLOTS ** (level - 1))


def decryptor(key_file: Path, wrapped: dict[str, str]) -> Callable[[int, bytes], bytes]:
    """Returns a function that decrypts the unit at an offset."""
    from cryptography.hazmat.primitives import ciphers, keywrap

    with key_file.open("rb") as source:
        backup_key = source.read(KEY_FILE_BYTES_MAX + 1)
    if len(backup_key) > KEY_FILE_BYTES_MAX:
        sys.exit(f"{key_file} is longer than 4 KiB: is it the right file?")
    if backup_key[KEY_BYTES:] in (b"", b"\n", b"\r\n"):
        backup_key = backup_key[:KEY_BYTES]
    elif backup_key.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        sys.exit(f"{key_file} begins with a byte order mark (BOM); save it as plain ASCII")
    else:
        text = backup_key.decode().strip()
        backup_key = bytes.fromhex(text) if len(text) == 2 * KEY_BYTES else base64.b64decode(text + "=", "-_")
    try:
        key = keywrap.aes_key_unwrap(backup_key, bytes.fromhex(wrapped["wrap"]))
    except keywrap.InvalidUnwrap:
        sys.exit(f"{key_file} is not the backup key of this backup")
    if hashlib.sha256(b"basalt key check" + key).digest()[:16].hex() != wrapped["check"]:
        sys.exit("the data key does not match its check")

    def decrypt(offset: int, unit: bytes) -> bytes:
        mode = ciphers.modes.XTS((offset // UNIT).to_bytes(16, "little"))
        cipher = ciphers.Cipher(ciphers.algorithms.AES(key), mode)
        return cipher.decryptor().update(unit) if any(unit) else unit

    return decrypt


def main() -> None:
    """Restores the backup that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="the folder that holds histories/")
    parser.add_argument("backup", help="the backup's id, HISTORY.BACKUP")
    parser.add_argument("image", type=Path, help="the file to create")
    keys = parser.add_mutually_exclusive_group()
    keys.add_argument("--key-file", type=Path, help="the backup key, for an encrypted volume")
    keys.add_argument("--ciphertext", action="store_true", help="leave an encrypted volume encrypted")
    parser.add_argument("--zero-lost-blocks", action="store_true", help="write zeroes for lost blocks")
    arguments = parser.parse_args()
    name, _, backup = arguments.backup.partition(".")
    history = arguments.folder / "histories" / name
    manifest = read_manifest(history, backup)
    for hole in manifest.get("holes", []):
        print(f"the volume had lost the bytes {hole['start']} to {hole['end'] - 1}", file=sys.stderr)
    if "holes" in manifest and not arguments.zero_lost_blocks:
        sys.exit("an image cannot mark them as lost; pass --zero-lost-blocks")
    decrypt = None
    if manifest["info"]["key"] and not arguments.ciphertext:
        if not arguments.key_file:
            sys.exit("the volume is encrypted; pass --key-file")
        decrypt = decryptor(arguments.key_file, manifest["info"]["key"])
    os.umask(0o077)
    with arguments.image.open("xb") as image:
        try:
            if root := manifest["root"]:
                place = root["pack"]["run"], root["pack"]["sequence"], root["offset"], root["length"]
                pointer = Pointer(*place, bytes.fromhex(root["sha256"]))
                for offset, chunk in walk(history, pointer, ROOT_LEVEL, 0):
                    image.seek(offset)
                    for start in range(0, CHUNK, UNIT):
                        unit = chunk[start : start + UNIT]
                        image.write(decrypt(offset + start, unit) if decrypt else unit)
            image.truncate(manifest["info"]["size"])
        except BaseException:
            arguments.image.unlink()
            raise


if __name__ == "__main__":
    try:
        main()
    except (OSError, ImportError, ValueError, struct.error) as error:
        sys.exit(f"cannot restore: {error}")
