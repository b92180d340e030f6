"""A node takes one thread of each physical core first, and keeps a cache domain together."""

from maxwell.engine.cells.topology import Core, ordered_cores


def test_physical_cores_come_first_and_are_grouped_by_cache(tmp_path):
    # Adjacent CPUs are siblings, and the physical cores alternate between two sockets.
    for cpu in range(8):
        files = {
            "topology/thread_siblings_list": f"{cpu // 2 * 2}-{cpu // 2 * 2 + 1}",
            "cache/index2/shared_cpu_list": f"{cpu}",
            "cache/index3/shared_cpu_list": "2-3,6-7" if cpu & 2 else "0-1,4-5",
        }
        for name, text in files.items():
            (path := tmp_path / f"cpu{cpu}" / name).parent.mkdir(parents=True)
            path.write_text(text + "\n")
    assert [core.cpu for core in ordered_cores(range(8), tmp_path)] == [0, 4, 2, 6, 1, 5, 3, 7]
    assert ordered_cores({7, 1}, tmp_path) == [Core(1, 0, 0), Core(7, 6, 2)]


def test_missing_topology_means_separate_cores_with_one_cache(tmp_path):
    assert ordered_cores({3, 1}, tmp_path) == [Core(1, 1, 0), Core(3, 3, 0)]
