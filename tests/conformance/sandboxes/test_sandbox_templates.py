"""E2B's unmodified SDK builds templates and takes snapshots, which are images of the node."""

import json
import shutil
import signal
import uuid
from pathlib import Path

import httpx
import pytest
from e2b import BuildException, Sandbox, Template, TemplateException, wait_for_file

import maxwell
from maxwell.runtimes.vm.images.store import find_image
from support.conformance.deployment import AMPLE_SUPPLY, deploy, output_of
from support.conformance.sandbox_clients import (
    E2B,
    PATIENT,
    operator_of,
    options_from,
    refused,
    tenant_of,
)
from support.conformance.tenant import Tenant
from support.program import HANG_S, await_true

NAME = "My App"
SETUP = """
od -An -N8 -tx8 /dev/urandom > /first
mkdir -p /opt/bin /opt/gone/deep; cp /bin/id /opt/bin/tool; chown 7:8 /opt/bin/tool
chmod 4711 /opt/bin/tool; ln /opt/bin/tool /opt/bin/twin; ln -s /nowhere /opt/link
rm /usr/bin/tac; mv /usr/share/doc /opt/doc; rm -r /etc/apt; mkdir /etc/apt
"""
INSPECTION = """
id -un; pwd; command -v twin maxwell; cat started data/a data/link
stat -c '%n %u:%g %a %h' /opt/bin/tool . data/a one /usr/bin/sudo; readlink /opt/link
ls -d /opt/doc/bash/copyright /opt/gone /usr/bin/tac /usr/share/doc /etc/apt/* 2>/dev/null; true
"""
EXPECTED = """\
ann
/srv/app
/opt/bin/twin
/run/maxwell/bin/maxwell
up
aa/opt/bin/tool 7:8 4711 2
. 1001:1001 755 1
data/a 1001:1001 640 1
one 0:0 755 1
/usr/bin/sudo 0:0 4755 1
/nowhere
/opt/doc/bash/copyright
"""


@pytest.fixture(scope="module")
def environ(vm_environment, tmp_path_factory):
    """Selects an image store whose built-in images are both the default one."""
    store, default = tmp_path_factory.mktemp("vm"), find_image("default").path
    for name in ("images", "names"):
        (store / name).mkdir()
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    shutil.copy(default, store / "images")
    for name in ("default:latest", "code-interpreter-v1:latest", "imported:1"):
        (store / "names" / name).symlink_to(f"../images/{default.name}")
    yield {"MAXWELL_VM_DIR": str(store)}
    shutil.rmtree(store)


@pytest.fixture(scope="module")
def node(tmp_path_factory, environ):
    flags = (*AMPLE_SUPPLY, *E2B, "--allow-tenant-builds", "--http", "127.0.0.1:0")
    with deploy("node", tmp_path_factory.mktemp("e2b"), flags, environ=environ) as nodes:
        yield nodes.home


@pytest.fixture(scope="module")
def options(node):
    return operator_of(node)


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    """Returns a function that defines the template, given its last command."""
    context = tmp_path_factory.mktemp("context")
    (context / "data").mkdir()
    (context / "data/a").write_text("a")
    (context / "data/a").chmod(0o640)
    (context / "data/link").symlink_to("a")
    return lambda last="rm -r /opt/gone": (
        Template(file_context_path=context)
        .from_base_image()
        .run_cmd(SETUP, user="root")
        .set_envs({"PATH": "/opt/bin:$PATH"})
        .set_user("ann")
        .set_workdir("/srv/app")
        .copy("data", "data")
        .copy("data/a", "one", user="root", mode=0o755)
        .run_cmd(f"tool -un && {last}", user="root")
        .set_start_cmd("echo up > started", wait_for_file("started"))
    )


@pytest.fixture(scope="module")
def box(options, app):
    build(app(), NAME, options, memory_mb=300)
    with Sandbox.create(NAME, timeout=3_600, **options) as box:
        yield box


def build(template, name, options, **settings):
    """Returns the build's log."""
    lines = []
    Template.build(template, name, on_build_logs=lines.append, **settings, **options)
    return "\n".join(line.message for line in lines)


def image_names(environ):
    images = json.loads(output_of("image", "ls", "--json", environ=environ))["images"]
    return {name: image["digest"] for image in images for name in image["names"]}


def test_template_has_the_files_and_settings_of_its_steps(box, options):
    assert box.commands.run(INSPECTION, **PATIENT).stdout == EXPECTED
    assert box.get_info().memory_mb == 300
    assert [x.sandbox_id for x in Sandbox.list(**options).next_items()] == [box.sandbox_id]


@pytest.mark.usefixtures("box")
def test_unchanged_template_is_rebuilt_without_a_vm_and_can_be_tagged(app, options, environ):
    log = build(app(), f"{NAME}:v2", options, memory_mb=300)
    assert "unchanged" in log
    assert "sandbox" not in log
    Template.assign_tags(f"{NAME}:v2", "stable", **options)
    Template.remove_tags(NAME, "v2", **options)
    tags = {tag.tag: tag.build_id for tag in Template.get_tags(NAME, **options)}
    assert tags.keys() == {"default", "stable"}
    assert Template.exists(f"{NAME}:{tags['stable']}", **options)
    assert not Template.exists(f"{NAME}:v2", **options)
    (listed,) = Template.list(**options).next_items()
    assert listed.template_id == Template.get_info(NAME, **options).template_id
    assert f"{listed.template_id}:latest" in image_names(environ)


def test_small_changes_need_little_space_and_settings_need_no_vm(options, environ, tmp_path):
    store, dockerfile = Path(environ["MAXWELL_VM_DIR"]), "FROM imported:1\nENV A=b\nENV C=${A}c"

    def stored_bytes():
        return sum(
            x.stat().st_size for y in ("images/*.erofs", "layers/*/*") for x in store.glob(y)
        )

    before = stored_bytes()
    log = build(Template().from_dockerfile(dockerfile), "settings", options, memory_mb=200)
    assert "sandbox" not in log
    assert "VM" not in log
    command = ("run", "--image", "settings", "--user", "user", "--", "sh", "-c", "echo $C; id -u")
    assert output_of(*command, environ=environ, cwd=tmp_path).split() == ["bc", "1000"]
    template = Template().from_dockerfile(dockerfile).run_cmd("echo $C > note")
    assert "restoring" not in build(template, "files", options)
    assert "sandbox" not in build(template.set_workdir("/srv/new"), "files", options)
    assert stored_bytes() - before < 1 << 20
    with Sandbox.create("files", timeout=3_600, **options) as box:
        box.pause()
        box.connect()
        output = box.commands.run("cat ~/note; pwd; stat -c %U .", **PATIENT).stdout
        assert output.split() == ["bc", "/srv/new", "user"]
    assert all(Template.delete(name, **options) for name in ("settings", "files"))


def test_invalid_requests_are_refused(options):
    base = Template().from_base_image()
    for name in ("base", "default", "code-interpreter-v1", "imported:1"):
        with refused("403", BuildException):
            build(base, name, options)
        with refused("403", TemplateException):
            Template.delete(name, **options)
    for source in ("/etc", "../image.tar", "oci:/etc", "docker-archive:/etc/passwd"):
        with refused("not a file or a valid registry reference", BuildException):
            build(Template().from_image(source), "bad", options)
    with refused("memoryMB", BuildException):
        build(base, "bad", options, memory_mb=(512 << 10) + 1)
    with refused("registry credentials", BuildException):
        build(Template().from_image("imported:1", username="a", password="b"), "bad", options)
    with httpx.Client(base_url=options["api_url"], timeout=HANG_S, trust_env=False) as client:
        key = {"x-api-key": options["api_key"]}
        url = client.get("/templates/bad/files/abc", headers=key).json()["url"]
        assert client.put(url.replace("ticket=", "ticket=a"), content=b"x").status_code == 401
        status = client.get(f"/templates/bad/builds/{uuid.uuid4()}/status", headers=key)
        assert status.json()["status"] == "error"
    assert not Template.exists("bad", **options)


def test_tenants_templates_are_private_and_end_with_the_grant(node, options, environ, tmp_path):
    (token, own), stranger = tenant_of(node), Tenant.issue(node)
    other = options_from(node.request("grant", "e2b", stranger.grant))
    build(Template().from_image("imported:1").set_envs({"A": "b"}), "secret", own)
    ((name, digest),) = [x for x in image_names(environ).items() if "/secret:latest" in x[0]]
    assert Template.exists("secret", **own)
    assert not Template.exists("secret", **options)
    for reference in ("secret", name, digest, digest[7:19]):
        assert not Template.exists(reference, **other)
        assert not Template.delete(reference, **other)
        with (
            maxwell.connect_sync(stranger.url, grant=stranger.grant) as client,
            refused("no such image", maxwell.MaxwellError),
        ):
            client.submit(["true"], image=reference, cwd=tmp_path)
    with refused("has no image", BuildException):
        build(Template().from_image("127.0.0.1:1/absent"), "x", own)
    node.request("grant", "revoke", token)
    await_true("the template is deleted", lambda: digest not in image_names(environ).values())


def test_only_changed_or_forced_steps_run_again(box, app, options, environ, tmp_path):
    first = box.files.read("/first")
    assert build(app("touch /new"), "changed", options).count("(cached)") == 5
    command = ("run", "--image", "changed", "--", "cat", "/first", "/new")
    result = output_of(*command, environ=environ, cwd=tmp_path)
    assert result.strip() == first.strip()
    assert "(cached)" not in build(app(), "changed", options, skip_cache=True)
    output_of("image", "rm", "changed", environ=environ)
    assert not any(name.startswith("changed:") for name in image_names(environ))


def test_failed_step_is_named_and_its_sandbox_is_killed(options):
    template = Template().from_base_image().set_envs({"A": "b"}).run_cmd("echo $A$A; exit 3")
    with refused(r"step 2 \(RUN .*exit status 3\nbb", BuildException):
        build(template, "failed", options)
    assert all(x.template_id != "build" for x in Sandbox.list(**options).next_items())
    assert not Template.exists("failed", **options)


def test_snapshot_has_the_files_of_a_running_sandbox(box, options):
    box.commands.run("mv data moved; ln moved/a hard", **PATIENT)
    with refused("memory"):
        box.create_snapshot(mode="full")
    snapshot = box.create_snapshot()
    box.commands.run("mv moved data; rm hard", **PATIENT)
    (listed,) = Sandbox.list_snapshots(sandbox_id=box.sandbox_id, **options).next_items()
    with Sandbox.create(listed.snapshot_id, **options) as copy:
        assert Sandbox.delete_snapshot(snapshot.snapshot_id, **options)
        output = copy.commands.run("ls; stat -c %U%h hard", **PATIENT).stdout
        assert output == "hard\nmoved\none\nstarted\nann2\n"
    assert not Sandbox.delete_snapshot(snapshot.snapshot_id, **options)


def test_build_fails_in_a_restart_and_tenants_need_permission(tmp_path, environ):
    with deploy("node", tmp_path, (*AMPLE_SUPPLY, *E2B), environ=environ) as nodes:
        template, options = (
            Template().from_base_image().run_cmd("sleep 999"),
            operator_of(nodes.home),
        )
        with refused("403.*--allow-tenant-builds", BuildException):
            build(template, "lost", tenant_of(nodes.home)[1])
        info = Template.build_in_background(template, "lost", **options)
        await_true("its sandbox starts", lambda: Sandbox.list(**options).next_items())
        nodes.home.restart(signal.SIGKILL)
        assert Template.get_build_status(info, **operator_of(nodes.home)).status == "error"


def test_sandbox_of_a_template_is_reachable_through_another_node(tmp_path, environ):
    with deploy("cluster", tmp_path, (*AMPLE_SUPPLY, *E2B), environ=environ) as nodes:
        own = operator_of(nodes.worker)
        elsewhere = own | {k: v for k, v in operator_of(nodes.home).items() if k.endswith("_url")}
        build(Template().from_base_image().run_cmd("echo built > ~/note"), "clustered", own)
        with Sandbox.create("clustered", timeout=3_600, **own) as created:
            sandbox = Sandbox.connect(created.sandbox_id, **elsewhere)
            assert sandbox.files.read("note") == "built\n"
