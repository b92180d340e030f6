"""The digests of published checkpoints, which let a verifier name a model without its weights."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from maxwell.errors import ProofError
from maxwell.proofs.transformers.hub_files import HUB_PREFIX, pinned_source, selects

CATALOG_FILE: Final = Path(__file__).with_name("catalog.json")


class CatalogEntry(msgspec.Struct, frozen=True):
    """The digest of a Hub commit, registered without hiding at the default security level."""

    repository: str
    commit: str
    digest: str

    @property
    def source(self) -> str:
        """The checkpoint as `hf:OWNER/NAME@COMMIT`."""
        return pinned_source(self.repository, self.commit)


class Catalog(msgspec.Struct, frozen=True):
    """The content of `catalog.json`."""

    schema: str
    models: tuple[CatalogEntry, ...]

    def find(self, name: str) -> list[CatalogEntry]:
        """Returns the entries for `hf:OWNER/NAME[@COMMIT]`."""
        return [entry for entry in self.models if selects(name, entry.source)]

    def suggest(self, name: str) -> str | None:
        """Returns a hint if a name differs from an entry only in its prefix, owner or revision."""
        model = name.lower().removeprefix(HUB_PREFIX).partition("@")[0].rpartition("/")[2]
        for entry in self.models:
            if entry.repository.lower().endswith(f"/{model}"):
                return f"did you mean {entry.source}? Otherwise, see `maxwell model register`"
        return None

    def source_of(self, digest: str) -> str | None:
        """Returns the checkpoint that has a digest, or None if the digest is unknown."""
        return next((entry.source for entry in self.models if entry.digest == digest), None)


@cache
def load_catalog() -> Catalog:
    """Reads the catalogue that ships with Maxwell."""
    return msgspec.json.decode(CATALOG_FILE.read_bytes(), type=Catalog)


def hub_digests(name: str) -> list[str]:
    """Returns the digests of a Hub name in the catalogue and the local store, without a download.

    Raises:
        ProofError: MX1707 if there are none.
    """
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.transformers.registration import find_hub_models

    digests = [entry.digest for entry in load_catalog().find(name)]
    digests += find_hub_models(ModelStore(), name)
    if not digests:
        raise ProofError(
            f"model {name!r} not found in the catalogue or the local store",
            code="MX1707",
            hint=load_catalog().suggest(name)
            or f"see `maxwell model catalog`, or run `maxwell model register {name}`",
        )
    return digests


def check_hub_digest(name: str, digest: str) -> None:
    """Raises MX1706 unless a proof's digest is one of the `hub_digests` of a name."""
    catalog = load_catalog()
    # Checking the catalogue first avoids reading the store.
    if any(entry.digest == digest for entry in catalog.find(name)) or digest in hub_digests(name):
        return
    actual = catalog.source_of(digest) or f"unknown model {digest[:16]}…"
    raise ProofError(
        f"the proof claims to be for {actual}, expected {name}",
        code="MX1706",
        hint="for another revision, --zk or --security 128, pass a digest from a trusted source",
    )
