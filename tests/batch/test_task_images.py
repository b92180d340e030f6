"""The checks of an `image` with placeholders, in the client and on the node."""

import asyncio
import fcntl
from contextlib import closing

import pytest
from msgspec.structs import replace

from maxwell.client.task_lists.reader import read_task_list, respelled_job
from maxwell.cluster.jobs.vms.images import with_image_digest
from maxwell.config.task_images import task_images
from maxwell.config.tasks import task_template
from maxwell.engine.core.prepared_workload import AdmittedVm
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.drivers.vm.image_holds import ImageHolds
from maxwell.engine.drivers.vm.launch_setup import UNKNOWN_DIGEST, admitted_image
from maxwell.errors import ConfigError, MaxwellError, VmError
from maxwell.market.grants.token import PREFIX
from maxwell.node.http.validation import read_submission
from maxwell.node.services.batches.image_checks import check_task_images
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList
from maxwell.runtimes.vm.images.image_file import Metadata, TemplateInfo, append_metadata
from maxwell.runtimes.vm.images.job_images import obtain_job_image
from maxwell.runtimes.vm.images.origins import Origin
from maxwell.runtimes.vm.images.removal import evict_image
from maxwell.runtimes.vm.images.store import add_image
from support.program import await_true
from support.runtimes.vm.images.samples import image_file, stored_image

REMOTE = "registry.invalid/agent:1"


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))


def parsed(*images, **settings):
    process = {"command": ["true"], "image": "{image}", **settings}
    tasks = TaskList(["image"], [[image] for image in images]) if images else None
    request = asyncio.run(read_submission(Submission(process=process, tasks=tasks), None))
    return request.processes[0], request


def test_local_built_in_and_registry_images_are_accepted():
    digest = stored_image("agent:1").short_digest
    config, request = parsed("agent:1", digest, "default", REMOTE, f"{REMOTE}@sha256:{'a' * 64}")
    check_task_images(config, request)
    assert request.tasks.apply(config, ["agent:1"]).image == "agent:1"


def test_evicted_image_is_accepted_if_it_would_be_pulled_again(tmp_path):
    def evicted(name, origin):
        image = add_image(image_file(tmp_path / name, name.encode()), names=[name], origin=origin)
        evict_image(image)
        return image

    pulled = evicted("pulled", Origin(source=f"registry.invalid/agent@sha256:{'a' * 64}"))
    check_task_images(*parsed("pulled", pulled.digest))
    evicted("built", Origin(recipe="{}"))
    with pytest.raises(VmError, match="row 1: no such image"):
        check_task_images(*parsed("built"))


@pytest.mark.parametrize(
    ("value", "code"),
    [
        *((text, "MX1006") for text in ("", "null", "a b", "../a", "{image}", "Agent", "a:")),
        *((text, "MX1006") for text in ("docker://a", "oci:/tmp/a", f"{REMOTE}@sha256:1")),
        *((text, "MX2102") for text in ("typo", "python:3.12", "team/typo", "localhost/a", "abcd")),
    ],
)
def test_bad_value_is_refused_with_its_row(value, code):
    with pytest.raises(MaxwellError, match="row 2") as raised:
        check_task_images(*parsed("default", value))
    assert raised.value.code == code


@pytest.mark.parametrize("settings", [{}, {"count": 2, "parallel": 1}])
def test_placeholder_needs_tasks(settings):
    with pytest.raises(ConfigError, match="invalid image name"):
        check_task_images(*parsed(**settings))


def test_judge_only_column_cannot_choose_the_image():
    with pytest.raises(ConfigError, match="the image names the column"):
        parsed("default", judge="true", judge_only=["image"])


def test_every_step_of_an_escalation_has_an_image():
    tasks = task_template(["id"], "size=s,l")
    images = task_images("{id}:{size}", tasks, "size=s,l", [["a"], ["a"], ["b"]])
    assert images == {"a:s": 1, "a:l": 1, "b:s": 3, "b:l": 3}


def test_client_respells_and_checks_the_image(tmp_path):
    (tmp_path / "list").write_text("Task ID,tag\na,1\nb,\n")
    terms = {"tasks": "list", "image": "x-{task_id}"}
    tasks = read_task_list(["true"], terms, pytest.fail)
    assert respelled_job([], terms, tasks)[1]["image"] == "x-{Task ID}"
    for image, text in [("x{tag}", "row 2: no value for 'tag'"), ("{tag}{tga}", "not a column")]:
        with pytest.raises(ConfigError, match=text):
            read_task_list(["true"], terms | {"image": image}, pytest.fail)


def test_image_is_held_until_the_judge_is_forgotten():
    image = stored_image("agent")
    config, _ = parsed(image="agent")
    job = ProcessEntry(1, config, admitted_image(UNKNOWN_DIGEST, AdmittedVm("qemu", True)))
    with closing(ImageHolds(None)) as holds, image.path.open() as file:
        assert not holds.acquire(job, lambda _: None)
        await_true("the image is found", lambda: holds.poll() or not job.waits.for_image)
        assert job.admitted.digest == image.digest
        holds.forget(job)
        judge = ProcessEntry(2, config, job.admitted)
        holds.register(judge)
        holds.release_unused()
        with pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        holds.forget(judge)
        holds.release_unused()
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_tenant_cannot_choose_the_image_of_another(tmp_path):
    owner, stranger = "a" * 16, "b" * 16
    (tmp_path / "file").write_bytes(b"root")
    append_metadata(
        tmp_path / "file", Metadata(env={}, template=TemplateInfo(name="own", grant_id=owner))
    )
    image = add_image(tmp_path / "file", names=[f"grant-{owner}/own"])
    for reference in (image.digest, image.names[0]):
        config, request = parsed(reference)
        config = replace(config, is_tenant=True, account=PREFIX + stranger)
        with pytest.raises(VmError, match="row 1: no such image"):
            check_task_images(config, request)
        with pytest.raises(VmError, match="no such image"):
            obtain_job_image(replace(config, image=reference), pytest.fail)
    check_task_images(replace(config, account=PREFIX + owner), request)


@pytest.mark.parametrize(("image", "code"), [("{image}", "MX1009"), (REMOTE, "MX2102")])
def test_cluster_job_needs_one_local_image(image, code):
    with pytest.raises(MaxwellError) as raised:
        asyncio.run(with_image_digest(Submission(process={"image": image}, carry=True)))
    assert raised.value.code == code
    assert "omit --carry" in raised.value.hint
