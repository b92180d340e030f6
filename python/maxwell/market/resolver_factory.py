"""Creates a resolver from a reward's configuration."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.result_verifier_options import (
    check_resolver,
    is_ratio_scored,
    parse_regex_options,
)

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.market.resolver_interface import Resolver


def build_resolver(
    resolver: str,
    options: Mapping[str, object],
    *,
    what: str,
    base_dir: Path | None = None,
    deterministic: bool = False,
) -> Resolver:
    """Creates a reward's resolver, importing the function of a `python:` reference.

    Args:
        resolver: `prime`, `regex` or `python:module:function`.
        options: resolver-specific options.
        what: names the reward in error messages.
        base_dir: the fleet file's directory, which is searched for Python modules.
        deterministic: whether verdicts must be independent of machine speed.

    Raises:
        ConfigError: MX1012 for an invalid resolver or value or a failed import, MX1001 for an
            unknown option.
    """
    # Import on demand, so that a run without rewards loads no resolver.
    if resolver == "prime":
        from maxwell.market.prime_resolver import PrimeResolver

        return PrimeResolver(options, what=what)
    if is_ratio_scored(resolver, options):
        from maxwell.market.regex_resolver import RatioResolver

        parsed = parse_regex_options(options, what=what)
        return RatioResolver(parsed, what=what, deterministic=deterministic)
    if resolver == "regex":
        from maxwell.market.regex_resolver import RegexResolver

        return RegexResolver(options, what=what, deterministic=deterministic)
    from maxwell.market.python_resolver import function_resolver
    from maxwell.market.resolver_import import import_function

    check_resolver(resolver, options, what=what)
    function = import_function(resolver, what=what, base_dir=base_dir)
    return function_resolver(function, options, what=what)
