"""Without an option, a batch silently shares the standard library and the tested libraries."""

import pytest

from maxwell.engine.drivers.process.preload.subsystem import LIGHT_STARTS_MAX
from support.runtimes.command.preload.project import NOT_SHARED, SHARED

pytestmark = pytest.mark.slow

PRINT_IS_FORKED = "import sys; print('_maxwell_preload' in sys.modules)"


def run(project, *arguments, **terms):
    results = project.run(*arguments, **{"preload": None} | terms)
    assert [result.code for result in results] == [0] * len(results), results
    assert not project.status.warnings
    return [result.stdout.strip() for result in results]


def test_only_tested_libraries_and_their_dependencies_are_shared(project):
    project.install("openai.py", "import dependency")
    project.install("dependency.py")
    project.install("untested.py")
    project.write("agent.py", "import untested, openai")
    run(project)
    assert project.shared("openai") == project.shared("dependency") == SHARED
    assert project.shared("untested") == NOT_SHARED


def test_untested_library_finds_its_sdk_shared(project):
    project.install("openai.py")
    project.install("framework/__init__.py", "from . import models")
    project.install("framework/models.py", "import openai")
    project.write("agent.py", "import framework")
    run(project)
    assert project.shared("openai") == SHARED
    assert project.shared("framework") == project.shared("framework.models") == NOT_SHARED


def test_untested_library_in_the_namespace_of_a_dependency_is_not_shared(project):
    project.install("openai.py", "import vendor.dependency")
    project.install("vendor/dependency.py")
    project.install("vendor/untested.py")
    project.write("agent.py", "import openai, vendor.untested")
    run(project)
    assert (project.shared("openai"), project.shared("vendor.untested")) == (SHARED, NOT_SHARED)


def test_untested_library_that_an_sdk_loads_on_use_is_not_shared(project):
    project.install("openai.py", "def load(name): __import__(name)")
    project.install("plugin.py")
    project.write("agent.py", "import openai; openai.load('plugin')")
    run(project)
    assert (project.shared("openai"), project.shared("plugin")) == (SHARED, NOT_SHARED)


def test_import_hook_of_an_untested_library_sees_the_sdk(project):
    project.install("openai.py")
    project.install(
        "tracer.py",
        """
        import sys
        class Finder:
            def find_spec(self, name, *_):
                print("tracing", name)
        sys.meta_path.insert(0, Finder())
        """,
    )
    project.write("agent.py", "import tracer, openai")
    assert run(project) == ["tracing openai"] * 4


def test_standard_library_is_shared(project):
    project.write(
        "agent.py",
        """
        import sys
        loads = []
        def note(event, _):
            if event in ("marshal.loads", "compile"):
                loads.append(sys._getframe(1).f_code.co_filename)
        sys.addaudithook(note)
        import asyncio
        print(any("importlib" in file for file in loads))
        """,
    )
    assert run(project) == ["True", "False", "False", "False"]


@pytest.mark.tier("ci")
def test_shared_dotenv_gives_no_real_key_under_a_dollar_limit(project):
    project.borrow("dotenv")
    project.install("openai.py", "import dotenv")
    project.write("agent.py", "import openai; print(openai.dotenv.dotenv_values())")
    project.write(".env", "OPENAI_API_KEY=real")
    terms = {"total_spend_max": "1USD", "env": {"OPENAI_API_KEY": "real"}}
    results = project.run(preload=None, **terms)
    assert project.shared("openai") == SHARED
    assert all("OPENAI_API_KEY" in one.stdout and "'real'" not in one.stdout for one in results)


def test_library_that_reads_a_linked_env_file_gets_no_real_key(project):
    (keys := project.packages / "keys").write_text("OPENAI_API_KEY=real")
    (project.directory / ".env").symlink_to(keys)
    project.borrow("dotenv")
    project.install("openai.py", f"import dotenv; VALUES = dotenv.dotenv_values({str(keys)!r})")
    project.write("agent.py", "import openai; print(openai.VALUES)")
    results = project.run(preload=None, total_spend_max="1USD", env={"OPENAI_API_KEY": "real"})
    assert all("OPENAI_API_KEY" in one.stdout and "'real'" not in one.stdout for one in results)


def test_judge_shares_under_a_dollar_limit(project):
    project.install("openai.py")
    project.write("judge.py", "import openai")
    project.write(".env", "OPENAI_API_KEY=fake")
    terms = {"total_spend_max": "1USD", "env": {"OPENAI_API_KEY": "fake"}}
    project.run("true", preload=None, judge="python judge.py", **terms)
    assert project.shared("openai") == SHARED


@pytest.mark.parametrize(
    ("library", "command"),
    [
        ("import os; os.environ['MAXWELL_TASK_TASK']", "python agent.py"),
        ("", ["sh", "-c", "python agent.py | cat"]),
    ],
)
def test_fallback_is_silent(library, command, project):
    project.install("openai.py", library)
    project.write("agent.py", "import openai")
    run(project, command)
    assert project.shared("openai") == NOT_SHARED


@pytest.mark.parametrize(
    ("source", "terms"),
    [
        ("import openai", {"preload": False}),
        ("import openai", {"tasks": ["a"]}),
        ("import openai", {"command": "true"}),
        ("import os, helper", {}),
    ],
)
def test_batch_starts_no_shared_process(source, terms, project):
    project.install("openai.py")
    project.write("helper.py", "import json")
    project.write("agent.py", f"{source}\n{PRINT_IS_FORKED}")
    assert "True" not in run(project, **terms)
    assert project.status.preload_bill is None


def test_light_imports_are_shared_only_by_a_long_batch(project):
    project.write("agent.py", f"import json\n{PRINT_IS_FORKED}")
    tasks = [str(number) for number in range(LIGHT_STARTS_MAX + 2)]
    assert run(project, tasks=tasks) == ["False"] * LIGHT_STARTS_MAX + ["True"] * 2
