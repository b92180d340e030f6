"""Writes tasks in Harbor's format."""

WORKDIR = "/srv/work"
SMALL = "[environment]\nmemory_mb = 256\n"
TEST = f"""#!/bin/bash
if [ "$PWD" = {WORKDIR} ] && [ -s answer ]; then echo 1; else echo 0; fi > /logs/verifier/reward.txt
"""


def write_task(project, name, dockerfile=None, config=SMALL):
    task = project.directory / "my tasks" / name
    files = {
        "task.toml": config,
        "instruction.md": f"Answer the question. It is {name}.",
        "environment/question": "42",
        "solution/solve.sh": "#!/bin/bash\ncp question answer\n",
        "tests/test.sh": TEST,
    }
    if dockerfile:
        files["environment/Dockerfile"] = dockerfile
    for path, text in files.items():
        (task / path).parent.mkdir(parents=True, exist_ok=True)
        (task / path).write_text(text)
    return task
