"""The messages about a template that is being replaced."""

from types import SimpleNamespace

from maxwell.runtimes.vm import templates
from maxwell.runtimes.vm.checkpoint import MANIFEST
from support.vm_files import write_tree


def test_rejected_template_is_not_called_corrupt(tmp_path, monkeypatch):
    path = write_tree(tmp_path / "template", {MANIFEST: "damaged"})
    monkeypatch.setattr(templates, "template_path", lambda _: path)
    monkeypatch.setattr(templates, "_build", lambda *_: None)
    machine, messages = SimpleNamespace(vcpus=1, memory_mib=256), []
    templates.ensure_template(machine, (), messages.append)
    templates.discard_template(path)
    templates.ensure_template(machine, (), messages.append)
    assert [text.split()[2] for text in messages] == ["corrupt", "rejected"]
