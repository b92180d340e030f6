"""A hot node throttles automatic bidders and charges its surcharge only to explicit bids."""

import pytest

from support.fleets import run

pytestmark = [pytest.mark.native, pytest.mark.slow]

WORKLOADS = {
    "command": {"command": ["sh", "-c", "while :; do :; done"]},
    "module": {"module": "samples:spin.wasm"},
}


def run_at(celsius, tmp_path, **process):
    """Runs one job on a node at a constant temperature; returns its record and the last view."""
    sensor = tmp_path / "temperature"
    sensor.write_text(f"{celsius}000\n")
    views = []
    result = run(
        [{"name": "job", "funds": "500 J", **process}],
        heat={"sensor": str(sensor), "trip": 90},
        on_view=views.append,
        until=lambda view: len(views) >= 30 and view.processes[0].energy_uj > 0,
        deterministic=False,
    )
    return result["job"], views


@pytest.mark.parametrize("kind", WORKLOADS)
def test_automatic_bidder_is_throttled_and_pays_no_surcharge(kind, tmp_path):
    job, views = run_at(85, tmp_path, **WORKLOADS[kind])
    assert views[-1].price_ppm == views[-1].heat.reserve_ppm > 5_000_000
    assert job.premium_credits == 0
    # The quota is an upper bound, so load cannot fail this. An unthrottled job exceeds it.
    hot = [view for view in views if view.heat.reserve_ppm > 4_000_000]
    used_uj = hot[-1].processes[0].energy_uj - hot[0].processes[0].energy_uj
    quota_ns = (hot[-1].elapsed_ns - hot[0].elapsed_ns) // 4
    assert used_uj * job.cpu_ns // job.energy_uj <= quota_ns + 200_000_000


@pytest.mark.parametrize("kind", WORKLOADS)
def test_explicit_bid_pays_the_surcharge(kind, tmp_path):
    job, _ = run_at(85, tmp_path, bid_ppm=20_000_000, **WORKLOADS[kind])
    assert job.last_price_ppm > 4_000_000


def test_warm_node_keeps_running_automatic_bidders(tmp_path):
    job, views = run_at(75, tmp_path, **WORKLOADS["command"])
    assert 1_000_000 < views[-1].heat.reserve_ppm < 1_250_000
    assert job.energy_uj > views[10].processes[0].energy_uj
    assert job.premium_credits == 0
