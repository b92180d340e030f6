"""Validates `[type name, reply]` pairs from standard input; unknown fields are errors too."""

import json
import sys
from functools import cache
from pkgutil import resolve_name

from pydantic import TypeAdapter

adapter = cache(lambda name: TypeAdapter(resolve_name(name)))
pairs = json.load(sys.stdin)
for name, reply in pairs:
    adapter(name).validate_python(reply, extra="forbid")
print(len(pairs))
