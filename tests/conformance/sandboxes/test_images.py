"""An image's entry point and `--user` work in every mode."""

import pytest

from maxwell.runtimes.vm.images.importer import import_image
from support.conformance.deployment import deploy
from support.conformance.job import Job
from support.conformance.marks import only_in_vm
from support.conformance.tenant import ALLOW, HTTPS, Tenant
from support.runtimes.vm.images.accounts import ACCOUNT_FILES
from support.runtimes.vm.images.samples import docker_archive, shell_layer

ENTRY_SCRIPT = 'test "$HOME $PWD" = "/home/app /srv" && test ! -w /etc/group && exit 3'
WRITE_SCRIPT = 'test ! -w /etc/group && echo "$HOME" > home'


@pytest.fixture(scope="module")
def image(vm_environment, tmp_path_factory):
    """Adds a small image to the shared store. Its digest is the same in every run."""
    archive = docker_archive(
        tmp_path_factory.mktemp("image") / "entry-point.tar",
        [[*ACCOUNT_FILES, *shell_layer()]],
        env=["PATH=/opt/bin"],
        Entrypoint=["shell", "-c"],
        Cmd=[ENTRY_SCRIPT],
        User="app",
        WorkingDir="/srv",
    )
    return import_image(str(archive)).label


def image_job(*command, **options):
    class ImageJob(Job):
        def command(self, directory):
            return list(command)

        def options(self):
            return super().options() | options

    return ImageJob(services=())


@only_in_vm
def test_entry_point_runs_with_the_user_and_directory_of_the_image(mode, image):
    result = mode.run(image_job(image=image))
    assert (result.record["outcome"], result.record["exit_code"]) == ("finished", 3)


@only_in_vm
def test_user_writes_results_and_skipped_settings_are_reported(mode, image):
    result = mode.run(image_job("shell", "-c", WRITE_SCRIPT, image=image, user="app"))
    assert (result.run.directory / "home").read_text() == "/home/app\n"
    assert "WORKDIR /srv" in " ".join((result.done.err + result.done.out.decode()).split())


def test_tenant_runs_an_entry_point(image, tmp_path, tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("node"), (*HTTPS, ALLOW)) as nodes:
        tenant = Tenant.issue(nodes.home)
        submit = ("submit", "--wait", "--funds=1kJ", "--image", image)
        done = tenant.cli(*submit, cwd=tmp_path)
        assert done.code == 3, done.err
        assert "has no user 'none'" in tenant.cli(*submit, "--user=none", cwd=tmp_path).err
