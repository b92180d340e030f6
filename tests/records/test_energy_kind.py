"""Records state the kind of their energy, and those of earlier releases get it when read."""

import msgspec
import pytest

from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import Bill, CallRecord, ModelBill

SERVER = "server CPU time at 5 W per core"
SERVER_WITH_GPU = f"{SERVER}, plus GPU energy above idle"


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("", ""),
        ("own table", "tariff"),
        (f"own table: {SERVER_WITH_GPU}", "tariff"),
        ("upper bound", "tariff"),
        ("ecologits 0.11.3, ±10 %", "output_estimate"),
        ("ecologits 0.11.3 plus input, within a factor of 7", "published_estimate"),
        ("default estimate, within a factor of 20", "default_estimate"),
        (f"{SERVER}, MIG card not counted", "server_cpu"),
        (f"{SERVER_WITH_GPU}, card shared through MPS", "server_cpu_gpu"),
    ],
)
@pytest.mark.parametrize("record_type", [CallRecord, ModelBill])
def test_record_of_an_earlier_release_gets_its_kind_when_read(record_type, source, kind):
    old = {"provider": "p", "model": "m", "energy_source": source}
    assert msgspec.convert(old, record_type).energy_kind == kind
    for encoding in (msgspec.json, msgspec.msgpack):
        assert encoding.decode(encoding.encode(old), type=record_type).energy_kind == kind


def test_stated_kind_wins_over_the_description():
    bill = Bill()
    bill.add(
        CallRecord(provider="p", model="m", energy_source=SERVER, energy_kind="tariff"), NOTHING
    )
    (stored,) = msgspec.json.decode(msgspec.json.encode(bill.models()), type=list[ModelBill])
    assert stored.energy_kind == "tariff"


@pytest.mark.parametrize(
    ("earlier", "later", "merged"),
    [
        ("server_cpu_gpu", "server_cpu", "server_cpu_gpu"),
        ("server_cpu", "server_cpu_gpu", "server_cpu_gpu"),
        ("server_cpu_gpu", "tariff", "tariff"),
        ("server_cpu", "", "server_cpu"),
    ],
)
def test_bill_has_the_latest_kind_but_remembers_a_servers_gpu(earlier, later, merged):
    bill = Bill()
    for kind in (earlier, later):
        bill.add(CallRecord(provider="p", model="m", energy_kind=kind), NOTHING)
    assert bill.models()[0].energy_kind == merged
