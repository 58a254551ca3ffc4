#!/usr/bin/env python3
"""Restores a raw image from a folder copy of a backup target, without Basalt.

It follows docs/internals/backup-format.md. No job may change the folder meanwhile.
"""

import argparse
import base64
import codecs
import hashlib
import hmac
import io
import json
import os
import struct
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, Optional

CHUNK = 65536
UNIT = 512
SLOTS = 16
ROOT_LEVEL = 8
KEY_BYTES = 32
KEY_FILE_BYTES_MAX = 4096
NONCE_BYTES = 12
TAG_BYTES = 16
LZ4_LONG = 15
LZ4_MORE = 255


class Pointer(NamedTuple):
    """The place and checksum of an item."""

    run: int
    sequence: int
    offset: int
    length: int
    sha256: bytes


class Cipher:
    """The cipher of encrypted backups."""

    def __init__(self, backup_key: bytes) -> None:
        """Derives the store key."""
        self.store_key = hmac.digest(backup_key, b"basalt store key", "sha256")
        self.id = hmac.digest(self.store_key, b"id", "sha256")[:8].hex()

    def record(self, name: str, stored: bytes) -> bytes:
        """Decrypts the record with a name."""
        return self._decrypt(b"record " + name.encode(), stored[:NONCE_BYTES], stored[NONCE_BYTES:], name)

    def item(self, history: Path, pointer: Pointer, stored: bytes) -> bytes:
        """Decrypts a chunk or page."""
        context = b"item " + uuid.UUID(history.name).bytes + struct.pack("<IIII32s", *pointer)
        return self._decrypt(context, bytes(NONCE_BYTES), stored, f"pack {pointer.run}-{pointer.sequence}")

    def _decrypt(self, context: bytes, nonce: bytes, ciphertext: bytes, name: str) -> bytes:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        try:
            return bytes(
                AESGCM(hmac.digest(self.store_key, context, "sha256")).decrypt(nonce, ciphertext, None)
            )
        except InvalidTag:
            sys.exit(f"{name} is damaged")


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
        return {entry["id"]: entry["run"] for entry in read_document(heads[-1], 1, 3)["backups"]}
    print(f"{heads[-1]} is damaged; the head before it is used", file=sys.stderr)
    earlier = read_document(heads[-2], 1, 3)
    return {entry["id"]: entry["run"] for entry in earlier["backups"] + earlier["pending"]}


def read_manifest(
    history: Path, backup: str, key: Optional[bytes]
) -> tuple[dict[str, Any], Optional[Cipher]]:
    """Returns the manifest of a published backup, and its cipher if it is encrypted."""
    heads = sorted(history.glob("head/" + "[0-9]" * 10))
    if not heads:
        sys.exit(f"{history} has no head; check the folder and the backup's id")
    runs = read_runs(heads)
    if backup not in runs:
        sys.exit("\n".join(["no such backup; the history has:", *(f"{history.name}.{it}" for it in runs)]))
    name = f"manifests/{runs[backup]:010}"
    stored = read_document(history / name, 1, 2, 3)
    if "ciphertext" not in stored:
        return stored, None
    cipher = Cipher(key) if key else None
    if not cipher or cipher.id != stored["key"]:
        sys.exit(f"the backup is encrypted; pass --key-file with the backup key whose id is {stored['key']}")
    manifest = json.loads(
        cipher.record(f"histories/{history.name}/{name}", bytes.fromhex(stored["ciphertext"]))
    )
    if manifest["info"]["id"] != f"{history.name}.{backup}":
        sys.exit(f"{history / name} describes another backup")
    return manifest, cipher


def read_item(history: Path, cipher: Optional[Cipher], pointer: Pointer) -> bytes:
    """Returns an item's decrypted bytes, from its pack or the smallest compact copy."""
    name = f"packs/{pointer.sequence // 1024:010}/{pointer.run}-{pointer.sequence}"
    path = history / name
    if not path.exists():
        copies = (it for it in path.parent.glob(f"{path.name}.*") if it.suffix[1:].isdigit())
        path = min(copies, key=lambda it: int(it.suffix[1:]), default=path)
    with path.open("rb") as pack:
        start = pointer.offset
        if path.suffix:
            (count,) = struct.unpack("<8xI", pack.read(12))
            table = pack.read(8 * count + (NONCE_BYTES + TAG_BYTES if cipher else 0))
            clear = cipher.record(f"histories/{history.name}/{name}", table) if cipher else table
            rows = struct.iter_unpack("<II", clear)
            start = 12 + len(table) + sum(length for offset, length in rows if offset < pointer.offset)
        pack.seek(start)
        stored = pack.read(pointer.length)
    return cipher.item(history, pointer, stored) if cipher else stored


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


def walk(
    history: Path, cipher: Optional[Cipher], pointer: Pointer, level: int, first: int
) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the verified bytes of each chunk below an item."""
    item = read_item(history, cipher, pointer)
    if level == 0 and len(item) < CHUNK:
        item = decompress(item)
    if hashlib.sha256(item).digest() != pointer.sha256:
        sys.exit(f"pack {pointer.run}-{pointer.sequence} is damaged at offset {pointer.offset}")
    if level == 0:
        yield first * CHUNK, item
        return
    mask = int.from_bytes(item[:2], "little")
    slots = (slot for slot in range(SLOTS) if mask >> slot & 1)
    for slot, child in zip(slots, struct.iter_unpack("<IIII8x32s", item[2:])):
        yield from walk(history, cipher, Pointer(*child), level - 1, first + slot * SLOTS ** (level - 1))


def read_key(key_file: Path) -> bytes:
    """Returns the backup key in a file."""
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
    if len(backup_key) != KEY_BYTES:
        sys.exit(f"{key_file} does not hold 32 bytes in raw, hexadecimal or Base64 form")
    return backup_key


def decryptor(backup_key: bytes, wrapped: dict[str, str]) -> Callable[[int, bytes], bytes]:
    """Returns a function that decrypts the unit of an encrypted volume at an offset."""
    from cryptography.hazmat.primitives import ciphers, keywrap

    try:
        key = keywrap.aes_key_unwrap(backup_key, bytes.fromhex(wrapped["wrap"]))
    except keywrap.InvalidUnwrap:
        sys.exit("the key file does not have the backup key of this backup")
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
    parser.add_argument("--key-file", type=Path, help="the backup key, for an encrypted backup or volume")
    parser.add_argument("--ciphertext", action="store_true", help="leave an encrypted volume encrypted")
    parser.add_argument("--zero-lost-blocks", action="store_true", help="write zeroes for lost blocks")
    arguments = parser.parse_args()
    name, _, backup = arguments.backup.partition(".")
    history = arguments.folder / "histories" / name
    key = read_key(arguments.key_file) if arguments.key_file else None
    manifest, cipher = read_manifest(history, backup, key)
    for hole in manifest.get("holes", []):
        print(f"the volume had lost the bytes {hole['start']} to {hole['end'] - 1}", file=sys.stderr)
    if "holes" in manifest and not arguments.zero_lost_blocks:
        sys.exit("an image cannot mark them as lost; pass --zero-lost-blocks")
    decrypt = None
    if manifest["info"]["key"] and not arguments.ciphertext:
        if not key:
            sys.exit("the volume is encrypted; pass --key-file")
        decrypt = decryptor(key, manifest["info"]["key"])
    os.umask(0o077)
    with arguments.image.open("xb") as image:
        try:
            if root := manifest["root"]:
                place = root["pack"]["run"], root["pack"]["sequence"], root["offset"], root["length"]
                pointer = Pointer(*place, bytes.fromhex(root["sha256"]))
                for offset, chunk in walk(history, cipher, pointer, ROOT_LEVEL, 0):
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
