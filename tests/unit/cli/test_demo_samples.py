"""The sample data of `blockstore demo`."""

from blockstore_cli import demo


def test_large_files_leave_room_for_enough_small_ones(tmp_path, monkeypatch):
    for root, n_files, n_bytes in (("stdlib", 16, demo.FILE_BYTES_MAX), ("purelib", demo.FILES_MIN, 100)):
        (tmp_path / root).mkdir()
        for number in range(n_files):
            with (tmp_path / root / str(number)).open("wb") as file:
                file.truncate(n_bytes)
    monkeypatch.setattr(demo.sysconfig, "get_path", lambda root: tmp_path / root)
    files = demo._read_sample_files()
    assert len(files) >= demo.FILES_MIN
    assert demo.BYTES_MIN <= sum(map(len, files.values())) <= demo.BYTES_MAX
