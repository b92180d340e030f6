"""Stories: short scenarios with drawn parameters and exact expectations.

A story is an async function with the `@story` decorator, in any module of this package. It gets a
new `World`, draws its parameters from `world.plan`, and asserts what the manual promises. Each seed
runs a few stories after its main scenario. `python -m support.simulation 1-20 --story NAME` runs
one story alone, or the stories of one module.
"""

import functools
import importlib
import pkgutil

STORIES_PER_SEED = 3
_STORIES = {}


def story(scenario):
    assert scenario.__name__ not in _STORIES, "two stories have the same name"
    _STORIES[scenario.__name__] = scenario
    return scenario


@functools.cache
def all_stories():
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    return [_STORIES[name] for name in sorted(_STORIES)]


def stories_of(seed, count):
    """Returns a seed's stories. Consecutive seeds take turns, so that all run equally often."""
    stories = all_stories()
    return [stories[(seed * count + n) % len(stories)] for n in range(min(count, len(stories)))]


def stories_named(name):
    """Returns the story with this name, or those of the module with this name."""
    module = f"{__name__}.{name}"
    return [one for one in all_stories() if one.__name__ == name or one.__module__ == module]
