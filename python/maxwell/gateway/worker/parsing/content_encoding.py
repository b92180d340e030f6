"""Decompresses bodies in small pieces, so that the caller can bound the expanded size."""

from __future__ import annotations

import zlib
from compression import zstd
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal

if TYPE_CHECKING:
    from collections.abc import Iterator

PIECE_BYTES: Final = 1 << 20
_FRAMES_MAX: Final = 1_024
"""Each frame takes time to set up, however little it holds."""
_WINDOW_LOG_MAX: Final = 27
"""The window of zstd's highest level. Only the part that has been written takes memory."""
_ENCODINGS: Final = ("zstd", "gzip", "x-gzip", "deflate")
_ZLIB_METHOD: Final = 8


class BodyDecoder:
    """Decodes one body. Its errors are worded for a request.

    Args:
        encoding: the `Content-Encoding` header.

    Raises:
        Refusal: the encoding is not supported.
    """

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding.strip().lower()
        self._is_plain = self._encoding in {"", "identity"}
        if not (self._is_plain or self._encoding in _ENCODINGS):
            raise Refusal(
                "request",
                f"Content-Encoding {encoding[:40]!r} is not supported; use zstd, gzip or deflate",
            )
        self._frame: zstd.ZstdDecompressor | zlib._Decompress | None = None  # pyright: ignore[reportPrivateUsage]
        self._frames = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the content of the next bytes, expanding at most `PIECE_BYTES` at a time.

        Raises:
            Refusal: the data is corrupt.
        """
        if self._is_plain:
            yield data
            return
        has_more = bool(data)
        while has_more:
            frame = self._frame = self._frame or self._open_frame(data[0])
            try:
                piece = frame.decompress(data, PIECE_BYTES)
            except (zlib.error, zstd.ZstdError) as error:
                raise self._invalid(str(error)) from error
            if frame.eof:
                self._frame, data = None, frame.unused_data
                has_more = bool(data)
            elif isinstance(frame, zstd.ZstdDecompressor):
                data, has_more = b"", not frame.needs_input
            else:
                data = frame.unconsumed_tail
                has_more = bool(data) or len(piece) == PIECE_BYTES
            yield piece

    def finish(self) -> None:
        """Checks that the body is complete.

        Raises:
            Refusal: it ends within a frame.
        """
        if self._frame is not None:
            raise self._invalid("it is truncated")

    def _open_frame(self, first_byte: int) -> zstd.ZstdDecompressor | zlib._Decompress:  # pyright: ignore[reportPrivateUsage]
        self._frames += 1
        if self._frames > _FRAMES_MAX:
            raise self._invalid(f"it has more than {_FRAMES_MAX:,} frames")
        if self._encoding == "zstd":
            window = zstd.DecompressionParameter.window_log_max
            return zstd.ZstdDecompressor(options={window: _WINDOW_LOG_MAX})
        if self._encoding != "deflate":
            return zlib.decompressobj(16 + zlib.MAX_WBITS)
        # Some clients omit the zlib header.
        has_header = first_byte & 0xF == _ZLIB_METHOD
        return zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)

    def _invalid(self, reason: str) -> Refusal:
        return Refusal("request", f"the request is not valid {self._encoding}: {reason}")
