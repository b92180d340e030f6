"""Stores models on disk, each in a directory named after the model's digest.

`model.json` and `weights.bin` hold the proof model, `header.bin` the public header and `about.json`
the names and scales. If a model hides its weights, only the owner can access its directory, and its
secrets are in `hiding`. Writes are atomic. Loading checks the model against its header, so
corruption raises an error instead of yielding a different model. `transformers.storage` describes
the files of a transformer.

One file or checkpoint can be registered several times, with or without hiding and at either
security level. These *variants* have different digests but share a name and a `variant_key`. A name
selects the transformer that got it first (lowest `name_rank`), and is ambiguous among ONNX models.
"""

from __future__ import annotations

import fcntl
import os
import re
import tempfile
import time
import unicodedata
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import platformdirs

from maxwell.errors import ProofError, choices_hint
from maxwell.proofs.importer import Network
from maxwell.proofs.model import ProofModel
from maxwell.proofs.openings import FileOpenings
from maxwell.proofs.profiles import profile_of
from maxwell.proofs.quantise import Grid
from maxwell.proofs.transformers.hub_files import HUB_PREFIX
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from maxwell.proofs.weight_commitment_state import HidingCommitment

DATA_VARIABLE: Final = "MAXWELL_DATA_DIR"
PREFIX_MIN: Final = 8
"""Minimum number of hexadecimal digits in an abbreviated digest, which must also be unique."""

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
FORMAT: Final = "maxwell-stored-model/1"
TRANSFORMER_FORMAT: Final = "maxwell-stored-model/2"

_STAGING_PREFIX: Final = ".new-"
_STAGING_GRACE_S: Final = 60
"""Age below which an unlocked staging directory is kept: its writer may be about to lock it."""


class ModelMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Metadata of a stored model."""

    format: str
    name: str
    operations: tuple[str, ...]
    input_grid: Grid
    output_grid: Grid
    output_shape: tuple[int, ...]
    source_sha256: str
    calibration: str
    hiding: bool
    macs: int


class TransformerMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Metadata of a stored transformer."""

    format: str
    name: str
    aliases: tuple[str, ...]
    """Other names under which the same model was registered."""
    family: str
    parameters: int
    source_sha256: str
    """SHA-256 of the imported architecture and weights."""
    directories: tuple[str, ...]
    """Fingerprints of the checkpoint directories that the model was imported from."""
    hiding: bool
    openings: int
    security: int
    name_ranks: dict[str, int] = {}
    """For each name, this model's position among the models that were registered under it."""
    public_sha256: str | None = None
    """For a model with rounded constants, the `source_sha256` of its public variant."""
    checkpoints: tuple[str, ...] = ()
    """The Hub commits that the model was imported from, as `hf:OWNER/NAME@COMMIT`."""


class _FormatTag(msgspec.Struct):
    format: str


class ModelStore:
    """An on-disk store of models, keyed by digest.

    Args:
        folder: Store directory. Defaults to `models` under `$MAXWELL_DATA_DIR` or the user's data
            directory.
    """

    def __init__(
        self, folder: Path | None = None, *, environ: Mapping[str, str] | None = None
    ) -> None:
        variables = os.environ if environ is None else environ
        data_dir = variables.get(DATA_VARIABLE, "")
        root = Path(data_dir) if data_dir else Path(platformdirs.user_data_dir("maxwell"))
        self.folder = root / "models" if folder is None else folder

    def add(
        self,
        network: Network,
        header: bytes,
        digest: str,
        *,
        hiding: bool,
        hidden: HidingCommitment | None = None,
    ) -> Path:
        """Saves a model, unless its digest is already in the store.

        Args:
            network: Model to save.
            header: Header of the current commitment.
            digest: Model digest, used as the directory name.
            hiding: Whether the model's proofs hide its weights.
            hidden: The weight commitment's secret seed and use counter to persist, if any.

        Raises:
            ProofError: MX1715 if the directory cannot be written.
        """
        assert _DIGEST.fullmatch(digest)
        target = self.folder / digest
        if target.is_dir():
            return target
        model = network.proof_model
        about = ModelMetadata(
            format=FORMAT,
            name=network.name,
            operations=network.operations,
            input_grid=network.input_grid,
            output_grid=network.output_grid,
            output_shape=network.output_shape,
            source_sha256=network.source_sha256,
            calibration=network.calibration,
            hiding=hiding,
            macs=model.macs(),
        )
        files = {
            "model.json": model.to_json().encode(),
            "weights.bin": model.weight_bytes(),
            "header.bin": header,
            "about.json": msgspec.json.format(msgspec.json.encode(about), indent=2),
        }
        try:
            with self.staging(private=hiding) as staging:
                for name, data in files.items():
                    (staging / name).write_bytes(data)
                if hidden is not None:
                    hidden.save(staging, header)
                staging.rename(target)
        except OSError as error:
            if target.is_dir():  # Another process saved it first.
                return target
            raise write_error(target, error) from error
        return target

    @contextmanager
    def staging(self, *, private: bool) -> Generator[Path]:
        """Yields an empty directory to fill and then rename to a model's digest.

        The directory is deleted unless it was renamed. If the process is killed, a later call
        deletes it.
        """
        with self._temporary_directory() as parent:
            staging = parent / "model"
            staging.mkdir(mode=0o700 if private else 0o777)
            yield staging

    @contextmanager
    def _temporary_directory(self) -> Generator[Path]:
        """Yields a private directory in the store, after deleting those of killed processes."""
        self.folder.mkdir(parents=True, exist_ok=True)
        for other in self.folder.glob(f"{_STAGING_PREFIX}*"):
            with suppress(OSError), locked_directory(other):
                if time.time() - other.stat().st_mtime > _STAGING_GRACE_S:
                    remove_tree(other)
        with (
            tempfile.TemporaryDirectory(dir=self.folder, prefix=_STAGING_PREFIX) as temp_dir,
            locked_directory(Path(temp_dir), wait=True),
        ):
            yield Path(temp_dir)

    def remove(self, digest: str, *, force: bool = False) -> int:
        """Removes a model, even a damaged one, and returns the size of its files.

        Raises:
            ProofError: MX1700 if the model has commitment secrets and `force` is not set; MX1715 if
                the store cannot be written.
        """
        from maxwell.proofs.weight_commitment_state import COMMITMENTS_DIR

        assert _DIGEST.fullmatch(digest), "BUG: not a digest"
        directory = self.folder / digest
        try:
            if not force and (directory / COMMITMENTS_DIR).exists():
                raise ProofError(
                    f"model {digest[:16]}… hides its weights; removing it destroys the secret that "
                    "is required to prove against this digest",
                    hint="pass --force to remove it; registering it again gives a different digest",
                )
            size = self.disk_bytes(digest)
            # Renaming first keeps an interrupted removal from leaving a partial model.
            with self._temporary_directory() as trash:
                directory.rename(trash / "model")
        except OSError as error:
            raise write_error(directory, error) from error
        return size

    def disk_bytes(self, digest: str) -> int:
        """Returns the total size of a model's files."""
        paths = (self.folder / digest).rglob("*")
        return sum(path.stat().st_size for path in paths if path.is_file())

    def digests(self) -> list[str]:
        """Returns the digests of all models, sorted."""
        if not self.folder.is_dir():
            return []
        return sorted(p.name for p in self.folder.iterdir() if _DIGEST.fullmatch(p.name))

    def find(self, word: str, *, hiding: bool = False, security: int | None = None) -> str:
        """Resolves a digest, unique digest prefix or model name to a full digest.

        A name with several variants of one transformer selects the first that was registered. A hub
        name does so even if the weights differ.

        Args:
            word: The digest, prefix or name.
            hiding: Prefer variants that hide their weights.
            security: Prefer variants with exactly this security level.

        Raises:
            ProofError: MX1707 if no model matches, or the word is ambiguous.
        """
        matches = self.find_all(word)
        if len(matches) == 1:
            return matches[0]
        # The preferences narrow the choice, unless no model meets them.
        matches = [
            digest
            for digest in matches
            if (self.metadata(digest).hiding or not hiding)
            and (security is None or self.security(digest) == security)
        ] or matches
        sources = {variant_key(self.metadata(digest)) for digest in matches}
        are_variants = len(sources) == 1 or word.startswith(HUB_PREFIX)
        if len(matches) > 1 and not (are_variants and all(map(self.is_transformer, matches))):
            raise ambiguity_error(word, matches)
        return matches[0]

    def find_all(self, word: str) -> list[str]:
        """Returns the model with a digest or prefix, or those with a name in registration order.

        Raises:
            ProofError: MX1707 if no model matches, or a digest prefix is ambiguous.
        """
        known = self.digests()
        word = normalize_name(word.strip())
        lowered = word.lower()
        matches = [d for d in known if len(lowered) >= PREFIX_MIN and d.startswith(lowered)]
        if len(matches) > 1:
            raise ambiguity_error(word, matches)
        if matches:
            return matches
        metadata = {digest: self.metadata(digest) for digest in known}
        # A full digest pins a model, so never match it against untrusted model names.
        if not _DIGEST.fullmatch(lowered):
            matches = [digest for digest in known if word in model_names(metadata[digest])]
        if not matches:
            names = [name for about in metadata.values() for name in model_names(about)]
            raise ProofError(
                f"model {word!r} not found in {self.folder}",
                code="MX1707",
                hint=_not_found_hint(word, known, names),
            )
        return sorted(matches, key=lambda digest: name_rank(metadata[digest], word))

    def find_source(
        self, source_sha256: str, *, hiding: bool = False, security: int = 0
    ) -> str | None:
        """Returns the digest of the newest model imported from a given file, or None.

        Args:
            source_sha256: SHA-256 of the ONNX file.
            hiding: Match only models that hide their weights.
            security: Security level in bits; 0 for that of the file's first registration.
        """
        metadata = {digest: self.metadata(digest) for digest in self.digests()}
        found = [
            ((self.folder / digest).stat().st_mtime_ns, digest)
            for digest, about in metadata.items()
            if about.source_sha256 == source_sha256 and (about.hiding or not hiding)
        ]
        # Take the newest at the requested level, or else at the level of the oldest registration.
        if len(found) > 1 or (found and security):
            level = security or self.security(min(found)[1])
            found = [entry for entry in found if self.security(entry[1]) == level]
        return max(found)[1] if found else None

    def security(self, digest: str) -> int:
        """Returns a stored model's security level in bits, which all its proofs use.

        Raises:
            ProofError: MX1715 if the header is corrupt.
        """
        about = self.metadata(digest)
        if isinstance(about, TransformerMetadata):
            return about.security
        try:
            return profile_of(self.header(digest)).security
        except ProofError as error:
            raise self.corruption_error(digest, error.message) from error

    def check_settings(self, digest: str, *, hiding: bool, security: int | None) -> None:
        """Raises MX1700 unless a model hides its weights, if asked, and meets `security`.

        `security` is a minimum for an ONNX model. For a transformer it selects a variant, so it
        must match exactly.
        """
        about = self.metadata(digest)
        is_transformer = isinstance(about, TransformerMetadata)
        source = "SOURCE" if is_transformer else "m.onnx"
        if hiding and not about.hiding:
            raise ProofError(
                f"model {digest[:16]}… was registered without hiding its weights",
                hint=f"register it again with `maxwell model register --zk {source}`",
            )
        if security is None:
            return
        bits = self.security(digest)
        if bits < security or (is_transformer and bits != security):
            only = "only " if bits < security else ""
            raise ProofError(
                f"model {digest[:16]}… was registered with {only}{bits} bits of security",
                hint=f"register it again with `maxwell model register --security {security} "
                f"{source}`",
            )

    def metadata(self, digest: str) -> ModelMetadata | TransformerMetadata:
        """Returns the metadata of a model of either kind.

        Raises:
            ProofError: MX1707 if the model is not found; MX1715 if the file is corrupt.
        """
        data = self._read(digest, "about.json")
        try:
            tag = msgspec.json.decode(data, type=_FormatTag).format
            if tag == TRANSFORMER_FORMAT:
                return msgspec.json.decode(data, type=TransformerMetadata)
            if tag == FORMAT:
                return msgspec.json.decode(data, type=ModelMetadata)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise self.corruption_error(digest, str(error)) from error
        raise self.corruption_error(digest, f"unsupported format {tag!r}")

    def is_transformer(self, digest: str) -> bool:
        """Returns whether a stored model is a transformer instead of an ONNX model."""
        return isinstance(self.metadata(digest), TransformerMetadata)

    def about(self, digest: str) -> ModelMetadata:
        """Returns an ONNX model's metadata.

        Raises:
            ProofError: Any error from `metadata`, or MX1745 if the model is a transformer.
        """
        about = self.metadata(digest)
        if isinstance(about, TransformerMetadata):
            raise ProofError(
                f"model {digest[:16]}… is a transformer, expected an ONNX model",
                code="MX1745",
                hint="use `maxwell prove MODEL --prompt TEXT` or `TransformerModel.stored`",
            )
        return about

    def header(self, digest: str) -> bytes:
        """Returns a model's public header, which verifiers need."""
        return self._read(digest, "header.bin")

    def openings(self, digest: str) -> FileOpenings | None:
        """Returns the counter that limits proofs for a model's secret weights, or None."""
        from maxwell.proofs.weight_commitment_state import COMMITMENTS_DIR, HidingCommitment

        if not (self.folder / digest / COMMITMENTS_DIR).is_dir():
            return None
        hidden, _ = HidingCommitment.load(self.folder / digest)
        assert isinstance(hidden.openings, FileOpenings)
        return hidden.openings

    def load(self, digest: str) -> Network:
        """Loads a model by digest.

        Raises:
            ProofError: MX1707 if the model is not found; MX1715 if it does not match its header.
        """
        about = self.about(digest)
        try:
            text = self._read(digest, "model.json").decode()
            model = ProofModel.from_json(text, self._read(digest, "weights.bin"))
        except (UnicodeDecodeError, ProofError) as error:
            raise self.corruption_error(digest, str(error)) from error
        if not self.header(digest).endswith(model.architecture()):
            raise self.corruption_error(digest, "the model does not match its header")
        return Network(
            about.name,
            model,
            about.operations,
            about.input_grid,
            about.output_grid,
            about.output_shape,
            about.source_sha256,
            about.calibration,
        )

    def _read(self, digest: str, name: str) -> bytes:
        path = self.folder / digest / name
        try:
            return path.read_bytes()
        except FileNotFoundError as error:
            raise ProofError(f"model file not found: {path}", code="MX1707") from error
        except OSError as error:
            raise self.corruption_error(digest, error.strerror or str(error)) from error

    def corruption_error(self, digest: str, reason: str) -> ProofError:
        """Builds the error for a damaged model."""
        return ProofError(
            f"model {digest[:16]}… in {self.folder} is corrupt: {reason}",
            code="MX1715",
            hint=f"run `maxwell model rm {digest[:16]}` and register the model again",
        )


def ambiguity_error(word: str, digests: list[str]) -> ProofError:
    return ProofError(
        f"{len(digests)} models match {word!r}",
        code="MX1707",
        hint="select one by its digest: " + ", ".join(digest[:16] for digest in digests[:8]),
    )


def _not_found_hint(word: str, digests: list[str], names: list[str]) -> str:
    if word.startswith(HUB_PREFIX):
        return f"register it with `maxwell model register {word}`"
    if word and any(digest.startswith(word.lower()) for digest in digests):
        return f"a digest prefix needs at least {PREFIX_MIN} digits"
    if full_names := [name for name in names if name.endswith(f"/{word}")]:
        return f"did you mean {full_names[0]!r}?"
    if re.fullmatch(rf"[0-9a-fA-F]{{{PREFIX_MIN},63}}", word):
        return "a prefix selects only a registered model; `verify` accepts a full 64-digit digest"
    if names:
        return choices_hint(word, names)
    return "add a model with `maxwell model register hf:OWNER/NAME|DIRECTORY|MODEL.onnx`"


def variant_key(about: ModelMetadata | TransformerMetadata) -> str:
    """Returns a hash that all registrations of the same checkpoint or file share."""
    public = about.public_sha256 if isinstance(about, TransformerMetadata) else None
    return public or about.source_sha256


def name_rank(about: ModelMetadata | TransformerMetadata, name: str) -> int:
    return about.name_ranks.get(name, 0) if isinstance(about, TransformerMetadata) else 0


def write_error(path: Path, error: OSError) -> ProofError:
    return ProofError(
        f"failed to write {path}: {error.strerror or error}",
        code="MX1715",
        hint=f"set {DATA_VARIABLE} to a writable directory",
    )


@contextmanager
def locked_directory(directory: Path, *, wait: bool = False) -> Generator[None]:
    """Holds an exclusive lock on a directory; raises `BlockingIOError` unless it may `wait`."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        yield
    finally:
        os.close(descriptor)


def model_names(about: ModelMetadata | TransformerMetadata) -> list[str]:
    aliases = about.aliases if isinstance(about, TransformerMetadata) else ()
    return [normalize_name(name) for name in (about.name, *aliases)]


def normalize_name(name: str) -> str:
    """Normalises a name to NFC, since some file systems store decomposed Unicode."""
    return unicodedata.normalize("NFC", name)
