"""Writes the layers that a guest would send."""

import io
import tarfile

DIRECTORY = {"type": tarfile.DIRTYPE}


def write_layer(path, *entries):
    """Each entry is a name and the attributes of its header."""
    data = io.BytesIO()
    for name, attributes in entries:
        member = tarfile.TarInfo(name)
        for key, value in attributes.items():
            setattr(member, key, value)
        header = bytearray(member.tobuf(tarfile.GNU_FORMAT))
        header[:100] = name.encode().ljust(100, b"\0")  # `tarfile` adds a slash to a directory.
        header[148:156] = b"%06o\0 " % (sum(header[:148]) + 256 + sum(header[156:]))
        data.write(header + b"x" * member.size + bytes(-member.size % 512))
    path.write_bytes(data.getvalue() + bytes(1024))
    return path
