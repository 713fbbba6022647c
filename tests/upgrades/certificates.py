"""Makes the certificates of `outrigger cert` last as long as a corpus.

That command signs for at most ten years. Here each certificate gets other dates and a new signature
from its own authority. All its other bytes stay as the release has written them.
"""

import base64
import re
import subprocess

CERTIFICATE = re.compile(r"(?<=-BEGIN CERTIFICATE-----\n).*?(?=-----END CERTIFICATE-)", re.DOTALL)

# The tags of DER.
BIT_STRING = 0x03
UTC_TIME = 0x17
GENERALIZED_TIME = 0x18
SEQUENCE = 0x30

# The position of the dates among the signed fields (RFC 5280, section 4.1).
VALIDITY = 4


def encode(tag, contents):
    size = len(contents)
    if size < 0x80:
        return bytes([tag, size]) + contents

    length = size.to_bytes((size.bit_length() + 7) // 8, "big")
    return bytes([tag, 0x80 | len(length)]) + length + contents


def bounds(der):
    """Returns where the contents of the first element start, and where they end."""
    if der[1] < 0x80:
        return 2, 2 + der[1]

    start = 2 + (der[1] & 0x7F)
    return start, start + int.from_bytes(der[2:start], "big")


def elements(sequence):
    start, end = bounds(sequence)
    rest = sequence[start:end]
    found = []
    while rest:
        _, end = bounds(rest)
        found.append(rest[:end])
        rest = rest[end:]
    return found


def prolong(certificate, key_file):
    signed, algorithm, _ = elements(certificate)
    fields = elements(signed)
    dates = encode(UTC_TIME, b"000101000000Z") + encode(GENERALIZED_TIME, b"21000101000000Z")
    fields[VALIDITY] = encode(SEQUENCE, dates)

    signed = encode(SEQUENCE, b"".join(fields))
    sign = ["openssl", "dgst", "-sha256", "-sign", key_file]
    signature = subprocess.check_output(sign, input=signed)
    return encode(SEQUENCE, signed + algorithm + encode(BIT_STRING, b"\0" + signature))


def prolong_all(directory):
    """Makes all certificates below the directory of an authority valid from 2000 to 2100."""
    key_file = directory / "authority/identity.pem"
    # The authority's certificate is in every directory, and its copies must stay equal.
    prolonged = {}

    def replace(match):
        if match[0] not in prolonged:
            text = base64.b64encode(prolong(base64.b64decode(match[0]), key_file)).decode()
            prolonged[match[0]] = "".join(f"{line}\n" for line in re.findall(".{1,64}", text))
        return prolonged[match[0]]

    for file in directory.rglob("*.pem"):
        file.write_text(CERTIFICATE.sub(replace, file.read_text()))
