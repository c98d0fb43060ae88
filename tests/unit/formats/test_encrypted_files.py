"""The formats of docs/formats/encryption.md, decoded from that page alone, and pinned by vectors."""

import struct
import zlib
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

from blockstore.codec.files.fragment_file import FragmentHeader, SlotState, decode_header, encode_header
from blockstore.codec.files.superblock import Superblock, decode_superblock, encode_superblock
from blockstore.errors import KeyRefused
from blockstore.ids import DiskId
from blockstore.runtime.data_key import DataKey

SECRET, MASTER, RECOVERY = bytes(range(32)), b"m" * 32, b"r" * 32
KEY = DataKey(SECRET, random_bytes=lambda n: b"n" * n)
VECTORS = (
    "6a334b6d",
    "734adb77eb852aaf",
    "4253545345414c31046a334b6d6e6e6e6e6e6e6e6e6e6e6e6e386b778d2ef5a960a265e9888cae7db511c6cdfb9e1b2e4bdb",
)


def expand(label, secret=SECRET):
    return HKDFExpand(SHA256(), 32, b"blockstore-disk/1 " + label).derive(secret)


def test_vectors():
    fragment = KEY.derive_cipher(KEY.new_salt()).apply(21, b"fragment")
    assert (KEY.id.hex(), fragment.hex(), KEY.seal(b"state").hex()) == VECTORS


def test_fragment_is_one_counter_stream():
    salt, plain = KEY.new_salt(), bytes(range(256)) * 600
    assert salt == expand(b"id")[:4] + b"n" * 12
    stored = (
        Cipher(algorithms.AES(expand(b"fragment " + salt)), modes.CTR(bytes(16))).encryptor().update(plain)
    )
    cipher = KEY.derive_cipher(salt)
    for start in (0, 1, 15, 16, 17, 70_001):
        assert cipher.apply(start, plain[start:]) == stored[start:]
        cipher.apply_in_place(start, part := memoryview(bytearray(stored[start:])))
        assert part == plain[start:]


def test_control_copy_opens_with_a_master_key_alone():
    sealed = DataKey.create([MASTER, RECOVERY]).seal_file("control-copy", b"state")
    assert sealed[:9] == b"BSTSEAL1" + bytes([84])
    assert sealed[-4:] == struct.pack("<I", zlib.crc32(sealed[:-4]))
    secret = aes_key_unwrap(MASTER, sealed[13:53])
    assert secret == aes_key_unwrap(RECOVERY, sealed[53:93])
    assert (
        AESGCMSIV(expand(b"metadata", secret)).decrypt(sealed[93:105], sealed[105:-4], b"BSTSEAL1")
        == b"state"
    )
    assert DataKey.unseal(DataKey.create([RECOVERY]), sealed, "here") == b"state"


@pytest.mark.parametrize("reader", [None, DataKey.create([MASTER])])
def test_damage_is_told_from_a_foreign_key(reader):
    sealed = KEY.seal(b"state")
    with pytest.raises(KeyRefused):
        DataKey.unseal(reader, sealed, "here")
    for at in range(len(sealed)):
        flipped = sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]
        assert DataKey.unseal(reader, flipped, "here") == DataKey.unseal(KEY, sealed[:at], "here") == b""


def test_unknown_files_are_sealed():
    assert b"secret" not in KEY.seal_file("a-future-file", b"secret")


def test_encrypted_header_and_superblock_have_version_2():
    header = FragmentHeader(SlotState.OPEN, 1, DiskId(1), 1, 1, 1 << 20, salt=KEY.new_salt())
    encoded = encode_header(header)
    assert (encoded[8], encoded[108:124]) == (2, header.salt)
    assert decode_header(encoded, DiskId(1), 1) == header
    assert encode_header(replace(header, salt=b""))[8] == 1
    slots = DataKey.create([MASTER, RECOVERY]).slots
    encoded = encode_superblock(Superblock(DiskId(1), "c" * 255, "x" * 32, key_slots=slots))
    assert (encoded[8], encoded[336], encoded[337:421]) == (2, 84, slots)
    assert decode_superblock(encoded, "here").key_slots == slots
