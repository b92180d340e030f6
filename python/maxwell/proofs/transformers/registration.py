"""Adds transformers to the model store, and finds the ones that are already registered.

A model is imported and committed to in a staging directory, which is then renamed. A failed or
interrupted registration therefore leaves the store unchanged.

`register` always imports, and then reuses the digest of an equal stored model if that can still
make proofs. Publishing over such a model replaces its files, which repairs any damage. A *variant*
is a registration of the same checkpoint with other `openings` or `security`. To avoid an import,
`find_source` matches a Hub name, or the *fingerprint* of a directory's file sizes and times.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.model_store import (
    TRANSFORMER_FORMAT,
    TransformerMetadata,
    locked_directory,
    model_names,
    name_rank,
    normalize_name,
    variant_key,
    write_error,
)
from maxwell.proofs.native_backend import native_errors
from maxwell.proofs.openings import proofs_left
from maxwell.proofs.profiles import check_security
from maxwell.proofs.transformers.hub_files import HUB_PREFIX, HubFiles
from maxwell.proofs.transformers.manifest import (
    ARCHITECTURE_FILE,
    WEIGHTS_FILE,
    Architecture,
    Manifest,
)
from maxwell.proofs.transformers.native_backend import commit, weight_sizes
from maxwell.proofs.transformers.storage import StoredTransformer, cache_files, source_sha256
from maxwell.proofs.weight_commitment_state import HidingCommitment, can_extend_lineage
from maxwell.util.durability import sync_path
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.proofs.model_store import ModelStore

_CHECKPOINT_SUFFIXES: Final = (".json", ".safetensors", ".jinja", ".txt", ".model")
SOURCES_MAX: Final = 32
"""Number of recent aliases, Hub commits and directory fingerprints that a model retains."""


def register(
    store: ModelStore,
    source: str,
    *,
    openings: int | None,
    security: int,
    progress: Callable[[str], None] | None,
) -> str:
    """Imports and commits to a checkpoint, and returns its digest.

    If the store has the same model with the same settings, this repairs its files and reuses its
    commitment. `openings` is None unless the model hides its weights.
    """
    from maxwell.proofs.transformers.importer import import_checkpoint, open_checkpoint

    check_security(security)
    hidden = None if openings is None else HidingCommitment.new(openings)
    hiding = hidden is not None
    # Taken first, so that a checkpoint that changes during the import does not match later.
    fingerprint = _fingerprint(source)
    name = source_name(source)
    # Importing the commit keeps the record correct if the branch moves meanwhile.
    files = open_checkpoint(source)
    pinned = files.pinned_source if isinstance(files, HubFiles) else None
    try:
        with store.staging(private=hiding) as staging:
            agreement = import_checkpoint(pinned or source, staging, progress, hiding=hiding)
            agreement.save(staging)
            architecture = (staging / ARCHITECTURE_FILE).read_text()
            public = None if hidden is None else _hash_and_repair_unrounded(store, pinned or source)
            about = TransformerMetadata(
                format=TRANSFORMER_FORMAT,
                name=name,
                aliases=(),
                family=Manifest.parse(Architecture.parse(architecture).manifest).family,
                parameters=weight_sizes(architecture)[0],
                source_sha256=source_sha256(staging),
                public_sha256=public,
                directories=(),
                hiding=hiding,
                openings=openings or 0,
                security=security,
            )
            with native_errors():
                engine = native.TransformerEngine(architecture, str(staging / WEIGHTS_FILE))
            digest = _find_reusable(store, about, engine)
            if progress is not None:
                new = f"committing to {about.parameters:,} weights"
                progress(new if digest is None else "already registered; reusing the commitment")
            if digest is None:
                digest = _write_commitment(staging, about, commit(engine, hidden, security), hidden)
            if digest in _transformers(store):  # A repair keeps the recorded names.
                (staging / "about.json").unlink(missing_ok=True)
            _publish(staging, store.folder / digest)
        _record_source(store, digest, name, fingerprint, pinned)
    except OSError as error:
        raise write_error(store.folder, error) from error
    return digest


def is_source(reference: str) -> bool:
    """Returns whether a model reference is `hf:OWNER/NAME` or a checkpoint directory."""
    if reference.startswith(HUB_PREFIX) or ("/" in reference and os.path.isdir(reference)):
        return True
    # A bare word is a model's name, unless a checkpoint has that name.
    return os.path.isfile(Path(reference) / "config.json")


def source_name(source: str) -> str:
    """Returns the name under which a hub model or a directory is registered."""
    name = source if source.startswith(HUB_PREFIX) else Path(source).resolve().name
    return normalize_name(name.encode(errors="replace").decode())


def find_source(
    store: ModelStore, source: str, *, hiding: bool | None = None, security: int | None = None
) -> str | None:
    """Returns the first model that was registered from a hub name or an unchanged directory.

    Args:
        source: `hf:OWNER/NAME` or a directory.
        hiding: Whether the model hides its weights; None matches both.
        security: The exact security level in bits; None matches any.
    """
    fingerprint, name = _fingerprint(source), source_name(source)
    found = [
        (name_rank(about, name), digest)
        for digest, about in _transformers(store).items()
        if (
            name in model_names(about)
            if source.startswith(HUB_PREFIX)
            else fingerprint in about.directories
        )
        and hiding in (None, about.hiding)
        and security in (None, about.security)
    ]
    return min(found)[1] if found else None


def find_hub_models(store: ModelStore, name: str) -> list[str]:
    """Returns the readable models that were registered under a Hub name or from its commit."""
    with suppress(OSError):
        return [
            digest
            for digest, about in _transformers(store).items()
            if name in model_names(about) or name in about.checkpoints
        ]
    return []


def _transformers(store: ModelStore) -> dict[str, TransformerMetadata]:
    """Returns the metadata of all stored transformers, skipping damaged ones."""
    found: dict[str, TransformerMetadata] = {}
    for digest in store.digests():
        with suppress(ProofError):
            if isinstance(about := store.metadata(digest), TransformerMetadata):
                found[digest] = about
    return found


def _find_reusable(
    store: ModelStore, wanted: TransformerMetadata, engine: native.TransformerEngine
) -> str | None:
    """Finds a stored model that has the same weights and settings, and can still make proofs."""
    for digest, about in _transformers(store).items():
        if _settings(about) != _settings(wanted) or about.source_sha256 != wanted.source_sha256:
            continue
        with suppress(ProofError):
            stored = StoredTransformer(store, digest)
            hidden, header = stored.current_commitment()
            if hidden is None or _has_future_proofs(hidden, header):
                stored.load_prover(engine, hidden, header)
                return digest
    return None


def _hash_and_repair_unrounded(store: ModelStore, source: str) -> str:
    """Imports a checkpoint again without hiding, and returns the hash that its variants share.

    Earlier releases stored a hiding model with these unrounded files, so this also repairs it.
    """
    from maxwell.proofs.transformers.importer import write_public_variant

    with store.staging(private=True) as public:
        write_public_variant(source, public)
        checksum = source_sha256(public)
        for digest, about in _transformers(store).items():
            if about.hiding and about.source_sha256 == checksum:
                with store.staging(private=True) as copy:
                    shutil.copytree(public, copy, dirs_exist_ok=True)
                    _publish(copy, store.folder / digest)
    return checksum


def _has_future_proofs(hidden: HidingCommitment, header: bytes) -> bool:
    has_opening = hidden.openings.used() < hidden.openings.total
    can_refresh = has_opening and can_extend_lineage(hidden.lineage, header)
    return can_refresh or proofs_left(hidden.openings) > 0


def _write_commitment(
    staging: Path,
    about: TransformerMetadata,
    prover: native.TransformerProver,
    hidden: HidingCommitment | None,
) -> str:
    files = {"header.bin": prover.header, "about.json": _encode(about)}
    if hidden is None:
        files |= cache_files(prover)
    else:
        hidden.save(staging, prover.header, cache_files(prover))
    for name, data in files.items():
        (staging / name).write_bytes(data)
    return prover.digest.hex()


def _publish(staging: Path, target: Path) -> None:
    """Moves a model into place. In an existing one, it replaces files, which may be damaged."""
    files = [path for path in staging.iterdir() if path.is_file()]
    for path in (*files, staging):
        sync_path(path)
    try:
        staging.rename(target)
    except OSError:
        if not target.is_dir():
            raise
        for path in files:
            path.replace(target / path.name)
        sync_path(target)
    sync_path(target.parent)


def _record_source(
    store: ModelStore, digest: str, name: str, fingerprint: str | None, pinned: str | None
) -> None:
    """Records where a model came from, so that `find_source` finds the model without importing.

    Of the models with one name, the lowest *rank* is chosen. A new model ranks last, unless it
    replaces an unusable one with its settings.
    """
    with locked_directory(store.folder, wait=True):
        models = _transformers(store)
        about = models.pop(digest)
        rank = about.name_ranks.get(name)
        if rank is None:
            rank = 1 + max((name_rank(other, name) for other in models.values()), default=0)
            for other_digest, other in models.items():
                # Swap ranks with an earlier model of the same settings, which could not be reused.
                if _settings(other) == _settings(about) and other.name_ranks.get(name, rank) < rank:
                    ranks, rank = other.name_ranks | {name: rank}, other.name_ranks[name]
                    _save(store, other_digest, msgspec.structs.replace(other, name_ranks=ranks))
        aliases = _remember(about.aliases, None if name == about.name else name)
        ranks = {known: name_rank(about, known) for known in (about.name, *aliases)} | {name: rank}
        directories = _remember(about.directories, fingerprint)
        updated = msgspec.structs.replace(
            about,
            aliases=aliases,
            directories=directories,
            checkpoints=_remember(about.checkpoints, pinned),
            name_ranks=ranks,
        )
        _save(store, digest, updated)


def _settings(about: TransformerMetadata) -> tuple[str, int, int]:
    return variant_key(about), about.openings, about.security


def _save(store: ModelStore, digest: str, about: TransformerMetadata) -> None:
    path = store.folder / digest / "about.json"
    put_file(path, _encode(about))
    sync_path(path)


def _remember(recent: tuple[str, ...], entry: str | None) -> tuple[str, ...]:
    if entry is None:
        return recent
    return (*(other for other in recent if other != entry), entry)[-SOURCES_MAX:]


def _fingerprint(source: str) -> str | None:
    """Hashes the names, sizes and change times of a checkpoint's files; None for a hub name."""
    if source.startswith(HUB_PREFIX):
        return None
    try:
        directory = Path(source).resolve()
        entries: list[tuple[str, int, int, int, int]] = []
        for path in sorted((*directory.glob("*"), *directory.glob("*/config.json"))):
            if path.suffix in _CHECKPOINT_SUFFIXES and path.is_file():
                info = path.stat()
                times = (info.st_mtime_ns, info.st_ctime_ns)
                entries.append((str(path), info.st_ino, info.st_size, *times))
    except OSError, ValueError:
        return None
    return hashlib.sha256(ascii(entries).encode()).hexdigest()


def _encode(about: TransformerMetadata) -> bytes:
    return msgspec.json.format(msgspec.json.encode(about), indent=2)
