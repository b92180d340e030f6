"""A job gets its own key, unless its variables name another service or payer."""

import asyncio
from types import SimpleNamespace

import pytest
from starlette.requests import Request

from maxwell.config import ProcessConfig
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.drivers.model_calls.key_driver import NO_WORKLOAD
from maxwell.node.e2b.callers import Caller, Callers
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.job_variables import with_sandbox_access
from maxwell.node.e2b.keys import JobKey, issue_job_key, issue_key, open_job_key, open_key
from maxwell.records.api.auth_token import ReloadingToken
from maxwell.records.model_bill import ModelBill, total

URL, TOKEN = "http://127.0.0.1:7655", "token"


def job(**settings):
    config = ProcessConfig(
        name="agent", account="default", command=("a",), env_only=True, **settings
    )
    return ProcessEntry(1, config, NO_WORKLOAD)


def launched(environ, **settings):
    entry = job(env=tuple(environ.items()), **settings)
    return with_sandbox_access(URL, ReloadingToken(TOKEN), entry, entry.config)


@pytest.mark.parametrize("confine", [False, True])
@pytest.mark.parametrize(
    "key", ["", issue_key(TOKEN), issue_job_key(TOKEN, JobKey("a", 1, "", True))], ids=range(3)
)
def test_jobs_key_replaces_its_submitters(key, confine):
    config = launched({"E2B_API_KEY": key}, confine=confine)
    own = dict(config.env)["E2B_API_KEY"]
    assert open_job_key(TOKEN, own) == ("agent", 0, "", bool(key) or not confine)
    assert open_key(TOKEN, own) is None
    assert config.allow_hosts == ("127.0.0.1:7655",) * confine


@pytest.mark.parametrize(
    "environ",
    [
        {"E2B_API_KEY": "e2b_" + "0" * 40},
        {"E2B_DOMAIN": "e2b.example"},
        {"E2B_API_URL": "http://127.0.0.1:1", "E2B_API_KEY": issue_key("another node")},
        {"E2B_API_URL": URL, "E2B_API_KEY": issue_key(TOKEN, "a grant")},
    ],
)
def test_other_variables_are_kept(environ):
    assert dict(launched(environ).env) == environ


def test_job_is_billed_only_while_it_has_the_sandbox():
    owner, sandbox = job(), job()
    for calls, change in ((1, owner.sandboxes.add), (3, owner.sandboxes.remove), (7, id)):
        sandbox.bill.models = (
            ModelBill(provider="p", model="m", calls=calls, energy_uj=10 * calls),
        )
        change(sandbox)
    assert (total(owner.bill.usage.models).calls, owner.bill.usage.used_uj) == (2, 20)
    assert (process_record(owner).used_uj, process_record(owner).models) == (20, ())


@pytest.mark.parametrize(
    ("path", "parameters"), [("/templates/a/files/1", {"hash": "1"}), ("/snapshots", {})]
)
def test_isolated_job_gets_no_upload_link_or_snapshot_id(path, parameters):
    callers = Callers(None, ReloadingToken(TOKEN), SimpleNamespace(clock=None), None)
    request = Request({"type": "http", "method": "GET", "path": path, "path_params": parameters})
    asyncio.run(callers.authorize(request, Caller(None, job=JobKey("a", 1, "", True))))
    with pytest.raises(E2bError, match="--env E2B_API_KEY"):
        asyncio.run(callers.authorize(request, Caller(None, job=JobKey("a", 1, "", False))))
